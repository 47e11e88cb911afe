"""A move that is being prepared: part of a stream's record."""

import msgspec


class PreparationRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`group` will continue the stream, and has `prefilled` of its `tokens` so far.

    `source` is the state of the worker that it leaves: "healthy", "stalled" or "lost". `why` is for people.
    """

    group: str
    source: str
    why: str
    tokens: int
    prefilled: int
