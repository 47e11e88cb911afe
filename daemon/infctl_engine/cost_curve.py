"""What a token costs to prefill at each depth, that is, after so many earlier tokens. Pure.

Attention reads all earlier tokens, so the cost grows linearly. Each band of depths keeps its own recent samples:
a day of agents' steps at one depth must not erase what is known about the others.
"""

from __future__ import annotations

import statistics
from typing import NamedTuple

_FIRST_BAND_TOKENS = 512  # each further band is twice as wide
_DECAY = 0.5  # of a band's earlier samples, so that a first one with a compile is soon forgotten
_TYPICAL_DOUBLING = 30_000  # the depth at which the cost has doubled; for today's models it is 13,000 to 60,000
_MIN_FIRST_COST = 0.1  # of the cheapest band's; a noisy fit must not make the first tokens free


class _Band(NamedTuple):
    """Sums over its samples. `depths` is weighted by tokens."""

    tokens: float = 0.0
    depths: float = 0.0
    seconds: float = 0.0


class CostCurve:
    """The token at `depth` takes `first + slope * depth` seconds. Both are 0 until there is a sample."""

    def __init__(self) -> None:
        self.first = 0.0
        self.slope = 0.0
        self._bands: dict[int, _Band] = {}

    def add(self, tokens: float, depth: float, seconds: float) -> None:
        """Add a prefill of so many `tokens`, whose mean depth was `depth`."""
        if tokens <= 0 or seconds <= 0:
            return
        number = (int(depth) // _FIRST_BAND_TOKENS).bit_length()
        old = self._bands.get(number, _Band())
        self._bands[number] = _Band(
            _DECAY * old.tokens + tokens, _DECAY * old.depths + tokens * depth, _DECAY * old.seconds + seconds
        )
        self._fit()

    def _fit(self) -> None:
        bands = self._bands.values()
        depths = [band.depths / band.tokens for band in bands]
        costs = [band.seconds / band.tokens for band in bands]
        slope, first = statistics.linear_regression(depths, costs) if len(bands) > 1 else (0.0, 0.0)
        if slope <= 0:
            slope = 0.0
            first = sum(band.seconds for band in bands) / sum(band.tokens for band in bands)
        self.first = max(first, _MIN_FIRST_COST * min(costs))
        self.slope = slope

    def seconds_per_token(self, depth: float) -> float:
        return self.first + self.slope * depth

    def guess_slowdown(self, depth: float) -> float:
        """Return the likely cost at `depth` over that of the only band; 1 if more is known."""
        if len(self._bands) != 1:
            return 1.0
        (band,) = self._bands.values()
        return (_TYPICAL_DOUBLING + depth) / (_TYPICAL_DOUBLING + band.depths / band.tokens)
