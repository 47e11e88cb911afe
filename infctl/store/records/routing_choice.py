"""Why an attempt went to its group: part of a stream's record."""

import msgspec


class RoutingChoice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`by` is "cache", "session", "pin", "load" or "drain": the group was draining, but had its conversation cached.
    `group` computes the prompt: of a pair it is the prefill group. While `by` is "turn", it waits for room there.

    Of the prompt's `tokens`, the gateway expected `cached` in that group's cache. `queued` tokens were waiting for
    prefill there, and `requests` were running. `elsewhere` has the longest prefixes on other launches, in tokens.
    It waited `turn_seconds` for room in a cache. `sliced`: its prompt is prefilled in slices.
    """

    by: str
    group: str
    replica: int | None = None
    tokens: int = 0
    cached: int = 0
    queued: int = 0
    requests: int = 0
    elsewhere: dict[str, int] = {}
    turn_seconds: float = 0.0
    sliced: bool = False
