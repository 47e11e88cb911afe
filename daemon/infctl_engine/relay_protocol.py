"""What gateways and the plugin exchange for a relayed request (ADR 30). Fields may be added, but never changed."""

from __future__ import annotations

import msgspec

ROUTES_PATH = "/infctl/routes"
RELAY_PATH = "/infctl/relay"


class RelayRequest(msgspec.Struct, kw_only=True):
    """A client's request for `route`, such as "POST /v1/score". The fields after `body` apply to all its prompts."""

    route: str
    query: str
    content_type: str
    body: bytes
    vocab_size: int
    max_batch: int  # more prompts at once may overflow the engine's queue
    max_choices: int  # of a batch with `n` above 1, which the engine queues at once
    deterministic: bool
    cache_salt: str
    adapter: str


class RelayFrame(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The next bytes of the response, if any, and the token counts so far. `status` is 0 until the response begins."""

    status: int = 0
    content_type: str = ""
    is_streamed: bool = False
    body: bytes = b""
    is_last: bool = False
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
