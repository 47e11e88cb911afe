"""Counts reasoning tokens as SGLang does: up to and including the closing delimiter."""

from __future__ import annotations

from collections.abc import Sequence


class ReasoningTokenCounter:
    """`closing` holds the token ids of the closing delimiter."""

    __slots__ = ("_closing", "_recent", "count", "over")

    def __init__(self, closing: Sequence[int]) -> None:
        self._closing = list(closing)
        self._recent: list[int] = []
        self.count = 0
        self.over = not closing

    def take(self, ids: Sequence[int]) -> None:
        """Count the ids that belong to the reasoning."""
        size = len(self._closing)
        for token in ids:
            if self.over:
                return
            self.count += 1
            self._recent = [*self._recent, token][-size:]
            self.over = self._recent == self._closing
