"""Detects lost, repeated and wrong tokens from what a client received. No I/O.

In an SSE id `<p>-<crc>`, `p` counts the tokens up to and including its frame, and `crc` covers their ids (4 bytes each,
little endian). Positions reveal the errors that the server knows of; a reference run reveals the rest.
"""

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field

# a splice is recognised when this many following tokens match the reference at an offset
_SPLICE_MATCH_TOKENS = 4
_SHIFT_LIMIT = 16


@dataclass(slots=True)
class Received:
    """A stream being received. `lost` and `repeated` count only what positions reveal."""

    ids: list[int] = field(default_factory=list)
    position: int = 0
    crc: int = 0
    lost: int = 0
    repeated: int = 0
    faults: list[str] = field(default_factory=list)

    def frame(self, ids: Sequence[int], event_id: str) -> None:
        """Add a frame's tokens and check its SSE id."""
        self.ids.extend(ids)
        self.crc = zlib.crc32(struct.pack(f"<{len(ids)}I", *ids), self.crc)
        head, dash, tail = event_id.partition("-")
        if not dash or not head.isdigit():
            self.faults.append(f"a frame with tokens has the id {event_id!r}")
            self.position += len(ids)
            return
        position = int(head)
        expected = self.position + len(ids)
        self.lost += max(0, position - expected)
        self.repeated += max(0, expected - position)
        if position <= self.position:
            self.faults.append(f"position {position} came after {self.position}")
        self.position = position
        if position == expected and tail != f"{self.crc:08x}":
            self.faults.append(f"the digest at {position} does not match the tokens received")


@dataclass(frozen=True, slots=True)
class TokenVerdict:
    """The verdict for one stream. `differs_at` is the first token that differs from the reference, or -1."""

    tokens: int
    lost: int
    repeated: int
    exact: bool
    differs_at: int
    faults: tuple[str, ...] = ()


def compare(received: Received, reference: Sequence[int]) -> TokenVerdict:
    """Compare with an uninterrupted run of the same request."""
    ids = received.ids
    lost = received.lost
    repeated = received.repeated
    differs_at = next((i for i, (a, b) in enumerate(zip(ids, reference, strict=False)) if a != b), -1)
    if differs_at < 0 and len(ids) != len(reference):
        differs_at = min(len(ids), len(reference))
        if not received.lost:
            lost += max(0, len(reference) - len(ids))
    elif differs_at >= 0:
        shift = _find_shift(ids, reference, differs_at)
        repeated = max(repeated, shift)
        lost = max(lost, -shift)
    exact = differs_at < 0 and not received.faults and lost == 0 and repeated == 0
    return TokenVerdict(len(ids), lost, repeated, exact, differs_at, tuple(received.faults))


def _find_shift(ids: Sequence[int], reference: Sequence[int], differs_at: int) -> int:
    """Return the offset at a splice: n > 0 tokens repeated, n < 0 tokens skipped, 0 if they just differ."""
    for shift in range(1, _SHIFT_LIMIT):
        # repeated: after n extra tokens, the reference continues
        after_repeat = ids[differs_at + shift : differs_at + shift + _SPLICE_MATCH_TOKENS]
        if len(after_repeat) == _SPLICE_MATCH_TOKENS and after_repeat == list(
            reference[differs_at : differs_at + _SPLICE_MATCH_TOKENS]
        ):
            return shift
        after_skip = reference[differs_at + shift : differs_at + shift + _SPLICE_MATCH_TOKENS]
        if (
            len(after_skip) == _SPLICE_MATCH_TOKENS
            and list(after_skip) == ids[differs_at : differs_at + _SPLICE_MATCH_TOKENS]
        ):
            return -shift
    return 0
