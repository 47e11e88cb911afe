"""The prompt blocks that running and arriving streams hold in one KV cache. A shared block is held once."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence


class PrefixHolds:
    """`shared` of its blocks have several holders. Every `add` is undone by one `remove` of the same blocks."""

    __slots__ = ("_holders", "shared")

    def __init__(self) -> None:
        self.shared = 0
        self._holders: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._holders)

    def count_holders(self, block: int, space: int) -> int:
        return self._holders.get(block ^ space, 0)

    def match(self, blocks: Sequence[int], space: int) -> int:
        """Count the leading blocks that are held."""
        return bisect_left(blocks, True, key=lambda block: block ^ space not in self._holders)

    def add(self, blocks: Iterable[int], space: int) -> None:
        for block in blocks:
            key = block ^ space
            holders = self._holders[key] = self._holders.get(key, 0) + 1
            self.shared += holders == 2

    def remove(self, blocks: Iterable[int], space: int) -> None:
        for block in blocks:
            key = block ^ space
            holders = self._holders.pop(key)
            self.shared -= holders == 2
            if holders > 1:
                self._holders[key] = holders - 1
