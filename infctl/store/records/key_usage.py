"""A gateway's recent usage by API key, as part of its record."""

import msgspec


class KeyUsage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`streams` are running now. The rest counts the requests that ended in the last minute."""

    key: str
    model: str
    streams: int = 0
    requests: int = 0
    refused: int = 0
    failed: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
