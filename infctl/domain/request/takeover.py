"""Decides which gateway continues a stream when its client reconnects to a gateway other than the owner.

Invariants: an owner that responds keeps its streams, whatever the store says; silence alone takes nothing from an owner
with a live lease. A refused connection means that the owner is gone, so takeover is immediate. If that was wrong, the
higher term still fences the old owner (R3), which wastes work but loses no token.
"""

from collections.abc import Iterable, Sequence
from enum import StrEnum


class OwnerProbe(StrEnum):
    """The result of probing the owner's peer address."""

    OWNER = "owner"  # the process that wrote the record, and it has the stream
    WITHOUT = "without"  # that process, but it has released the stream
    ANOTHER = "another"  # another incarnation: a restarted owner or an unrelated process
    REFUSED = "refused"
    SILENCE = "silence"


class TakeoverAction(StrEnum):
    RELAY = "relay"
    TAKE = "take"
    WAIT = "wait"


def judge(probe: OwnerProbe, *, leased: bool) -> TakeoverAction:
    """Choose the action. `leased`: the owner's key is in the store."""
    match probe:
        case OwnerProbe.OWNER:
            return TakeoverAction.RELAY
        case OwnerProbe.SILENCE if leased:
            return TakeoverAction.WAIT
    return TakeoverAction.TAKE


def join_segments[T](segments: Iterable[tuple[int, int, Sequence[T]]], term: int) -> list[T]:
    """Join `(term, start, ids)` segments into the committed ids, or per-token values, as of `term`.

    Each term rewrites the stream from 0, so only the newest is used. Everything after a gap is dropped.
    """
    up_to_term = [segment for segment in segments if segment[0] <= term]
    newest = max((segment_term for segment_term, _, _ in up_to_term), default=0)
    parts = [(start, values) for segment_term, start, values in up_to_term if segment_term == newest]
    ids: list[T] = []
    for start, segment_ids in sorted(parts, key=lambda part: part[0]):
        if start > len(ids):
            break
        ids[start:] = segment_ids
    return ids
