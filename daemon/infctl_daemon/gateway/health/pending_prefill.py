"""Estimates how long a launch may be silent because it is prefilling."""

from collections.abc import Callable, Sequence

from infctl.domain.request.prefill import PrefillRate
from infctl_daemon.gateway.routing.engine_load import EngineLoad


class PendingPrefill:
    """`unanswered` returns our prompt tokens on a launch that have no first token yet."""

    def __init__(self, unanswered: Callable[[str], int]) -> None:
        self._count_pending_tokens = unanswered
        self._rate_and_queue: dict[str, tuple[PrefillRate, int]] = {}
        self._kv_tokens: dict[str, int] = {}
        self.kv_usage: dict[str, float] = {}  # by launch: the mean of its schedulers

    def observe_load(self, launch: str, loads: Sequence[EngineLoad]) -> None:
        prefill_rate, _ = self._rate_and_queue.get(launch, (PrefillRate(), 0))
        if loads:
            tokens = sum(load.total_prefill_uncached_tokens or 0 for load in loads)
            busy_seconds = sum(load.total_prefill_busy_us or 0 for load in loads) / 1e6
            # all that we know of other gateways' prompts
            queued = sum(load.num_waiting_uncached_tokens or 0 for load in loads)
            self._rate_and_queue[launch] = prefill_rate.after_poll(tokens, busy_seconds), int(queued)
            self._kv_tokens[launch] = sum(load.max_total_num_tokens or 0 for load in loads)
        if shares := [load.token_usage for load in loads if load.token_usage is not None]:
            self.kv_usage[launch] = round(sum(shares) / len(shares), 4)

    def step(self, launch: str) -> float:
        """Return the seconds that one prefill step may take now."""
        prefill_rate, queued = self._rate_and_queue.get(launch, (PrefillRate(), 0))
        return prefill_rate.step(max(queued, self._count_pending_tokens(launch)))

    def stats(self, launch: str) -> tuple[float | None, int]:
        """Return the prefill rate in tokens per second, and the KV cache size in tokens (0: unknown)."""
        rate_and_queue = self._rate_and_queue.get(launch)
        return rate_and_queue[0].rate if rate_and_queue else None, self._kv_tokens.get(launch, 0)

    def forget(self, launch: str) -> None:
        """Drop the state of a launch that has none of our streams."""
        self._rate_and_queue.pop(launch, None)
        self._kv_tokens.pop(launch, None)
        self.kv_usage.pop(launch, None)
