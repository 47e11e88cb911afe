"""What a gateway knows about one prefix cache: the blocks that it sent there, and those that the engine reports.

Invariants: its memory is bounded; a removal never deletes a block that was sent after it happened (R9). Times are
monotonic seconds.
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence

from infctl.domain.routing.cache.prefix import BLOCK

ASSUMED_TOKENS = 500_000  # until the engine reports the size of its cache
MAX_BLOCKS = 1 << 17  # bounds memory; 8 million tokens are more than a replica's cache holds
CROWDED = 0.75  # from this share on, new blocks soon evict others


class PrefixCache:
    """`capacity` is in blocks."""

    __slots__ = ("_sent", "capacity", "reported")

    def __init__(self) -> None:
        self.capacity = ASSUMED_TOKENS // BLOCK
        self.reported: set[int] = set()
        self._sent: OrderedDict[int, float] = OrderedDict()  # when each was last sent, oldest first

    def __len__(self) -> int:
        return max(len(self._sent), len(self.reported))

    def match(self, blocks: Sequence[int], space: int = 0, guess: int = 0) -> int:
        """Count the leading blocks that are cached in the namespace `space`. A right `guess` saves the search."""
        sent = self._sent
        reported = self.reported
        low = 0
        high = len(blocks)
        at = guess - 1 if guess else 0
        while low < high:
            if (key := blocks[at] ^ space) in reported or key in sent:
                low = at + 1
            else:
                high = at
            at = low if low == guess else (low + high) // 2
        return low

    def add(self, blocks: Sequence[int], space: int, now: float) -> None:
        """Record a prompt. As in an engine, the end of a prompt is evicted before its beginning."""
        sent = self._sent
        for block in reversed([block ^ space for block in blocks] if space else blocks):
            sent[block] = now
            sent.move_to_end(block)
        for _ in range(len(sent) - min(self.capacity, MAX_BLOCKS)):
            sent.popitem(last=False)

    def forget(self, blocks: Iterable[int], when: float) -> None:
        """Drop sent blocks, unless they were sent again after `when`."""
        for block in blocks:
            if self._sent.get(block, math.inf) <= when:
                del self._sent[block]

    def update(self, stored: Collection[int], removed: Collection[int], when: float) -> None:
        """Apply a change that the engine made at `when`."""
        self.reported.difference_update(removed)
        self.forget(removed, when)
        if len(self.reported) + len(stored) <= MAX_BLOCKS:
            self.reported.update(stored)

    def replace(self, blocks: Sequence[int], when: float, *, complete: bool) -> None:
        """Apply a snapshot. `complete`: the engine had no other blocks at `when`."""
        self.reported = set(blocks[:MAX_BLOCKS])
        if complete:
            self.forget(self._sent.keys() - self.reported, when)

    def retention(self, now: float) -> float:
        """Estimate for how many seconds an unused block stays; infinite while there is room."""
        sent = self._sent
        crowded = CROWDED * self.capacity
        if sent and (len(sent) >= crowded or len(self.reported) >= crowded):
            return now - next(iter(sent.values()))
        return math.inf
