"""Why an attempt went to its group: part of a stream's record."""

from __future__ import annotations

import msgspec


class RoutingChoice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`by` is "cache", "session", "pin" or "load". `group` computes the prompt: of a pair it is the prefill group.

    Of the prompt's `tokens`, the gateway expected `cached` in that group's cache. `queued` tokens were waiting for
    prefill there, and `requests` were running. `elsewhere` has the longest prefixes on other launches, in tokens.
    """

    by: str
    group: str
    replica: int | None = None
    tokens: int = 0
    cached: int = 0
    queued: int = 0
    requests: int = 0
    elsewhere: dict[str, int] = {}
