"""Counts reasoning tokens as SGLang does: up to and including the closing delimiter."""

from __future__ import annotations

from collections.abc import Sequence


class ReasoningTokenCounter:
    """`closing` holds the token ids of the closing delimiter."""

    __slots__ = ("_closing", "_recent", "count", "has_ended")

    def __init__(self, closing: Sequence[int]) -> None:
        self._closing = list(closing)
        self._recent: list[int] = []
        self.count = 0
        self.has_ended = not closing

    def take(self, ids: Sequence[int]) -> None:
        """Count the ids that belong to the reasoning."""
        size = len(self._closing)
        for token in ids:
            if self.has_ended:
                return
            self.count += 1
            self._recent = [*self._recent, token][-size:]
            self.has_ended = self._recent == self._closing
