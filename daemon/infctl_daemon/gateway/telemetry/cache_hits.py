"""Prefix cache hit rates by launch: what the router predicted, and what the engine then reported."""

from __future__ import annotations

import math
from typing import NamedTuple

DECAY_SECONDS = 60.0  # seconds after which a request counts for a third
MAX_LAUNCHES = 4096


class Hits(NamedTuple):
    """Sums of tokens, in which older requests count less."""

    prompt: float = 0.0
    predicted: float = 0.0
    cached: float = 0.0


class CacheHits:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._launches: dict[str, tuple[float, Hits]] = {}

    def add(self, launch: str, prompt: int, predicted: int, cached: int, now: float) -> None:
        before = self.of(launch, now)
        self._launches.pop(launch, None)
        self._launches[launch] = now, Hits(before.prompt + prompt, before.predicted + predicted, before.cached + cached)
        if len(self._launches) > MAX_LAUNCHES:
            del self._launches[next(iter(self._launches))]

    def of(self, launch: str, now: float) -> Hits:
        updated_at, hits = self._launches.get(launch, (now, Hits()))
        weight = math.exp((updated_at - now) / DECAY_SECONDS)
        return Hits(hits.prompt * weight, hits.predicted * weight, hits.cached * weight)

    def recent(self, now: float) -> list[str]:
        """Return the launches that got a request in the last minute."""
        return [launch for launch, (updated_at, _) in self._launches.items() if now - updated_at < DECAY_SECONDS]
