"""Estimates how long a launch may be silent because it is prefilling."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from infctl.domain.request.prefill import PrefillRate
from infctl_daemon.gateway.routing.engine_load import EngineLoad


class PendingPrefill:
    """`unanswered` returns our prompt tokens on a launch that have no first token yet."""

    def __init__(self, unanswered: Callable[[str], int]) -> None:
        self._unanswered = unanswered
        self._known: dict[str, tuple[PrefillRate, int]] = {}
        self._cache: dict[str, int] = {}
        self.kv_usage: dict[str, float] = {}  # by launch: the mean of its schedulers

    def observe_load(self, launch: str, loads: Sequence[EngineLoad]) -> None:
        pace, _ = self._known.get(launch, (PrefillRate(), 0))
        if loads:
            tokens = sum(one.total_prefill_uncached_tokens or 0 for one in loads)
            busy = sum(one.total_prefill_busy_us or 0 for one in loads) / 1e6
            # all that we know of other gateways' prompts
            queued = sum(one.num_waiting_uncached_tokens or 0 for one in loads)
            self._known[launch] = pace.looked(tokens, busy), int(queued)
            self._cache[launch] = sum(one.max_total_num_tokens or 0 for one in loads)
        if shares := [one.token_usage for one in loads if one.token_usage is not None]:
            self.kv_usage[launch] = round(sum(shares) / len(shares), 4)

    def step(self, launch: str) -> float:
        """Return the seconds that one prefill step may take now."""
        pace, queued = self._known.get(launch, (PrefillRate(), 0))
        return pace.step(max(queued, self._unanswered(launch)))

    def stats(self, launch: str) -> tuple[float | None, int]:
        """Return the prefill rate in tokens per second, and the KV cache size in tokens (0: unknown)."""
        known = self._known.get(launch)
        return known[0].rate if known else None, self._cache.get(launch, 0)

    def forget(self, launch: str) -> None:
        """Drop the state of a launch that has none of our streams."""
        self._known.pop(launch, None)
        self._cache.pop(launch, None)
        self.kv_usage.pop(launch, None)
