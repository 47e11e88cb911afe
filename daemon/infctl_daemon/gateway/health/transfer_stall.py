"""Moves requests whose KV transfer has stalled. The rules are in `domain.request.transfer_stall`.

Invariant: a request leaves only for a unified worker or a pair that has passed its canary. Otherwise it stays, because
the link may only be slow.
"""

from collections.abc import Sequence

from infctl.domain.request.transfer_stall import TransferStall
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamRegistry


class TransferStallDetector:
    """Runs after each load poll, once a second while a launch has streams."""

    def __init__(self, context: GatewayContext, table: RoutingTable, registry: StreamRegistry, router: Router) -> None:
        self._context = context
        self._table = table
        self._registry = registry
        self._router = router
        self._loads: dict[str, EngineLoad] = {}
        self._transfers: dict[str, dict[Attempt, TransferStall]] = {}  # by prefill launch, oldest first

    def observe_load(self, launch: str, loads: Sequence[EngineLoad]) -> None:
        attempts = self._registry.attempts_on(launch)
        pair_load = loads[0].disaggregation if loads else None
        if not attempts or pair_load is None or pair_load.mode not in ("prefill", "decode"):
            return
        load = loads[0]
        previous_load = self._loads.get(launch)
        self._loads[launch] = load
        if pair_load.mode != "prefill" or (previous_load is not None and previous_load.timestamp == load.timestamp):
            return
        now = self._context.now()
        queued_transfers = pair_load.prefill_bootstrap_queue_reqs or pair_load.prefill_inflight_queue_reqs
        has_transfers = queued_transfers and not _is_compiling(load)
        waiting = {
            attempt: None
            for attempt in attempts
            if has_transfers and attempt.silent and self._can_receive(attempt.launch)
        }
        prefilled = load.total_prefill_uncached_tokens or 0
        queued = load.num_waiting_uncached_tokens or 0
        previous = self._transfers.get(launch, {})
        transfers = {
            attempt: progress.after_poll(prefilled, load.num_running_reqs, now)
            for attempt, progress in previous.items()
            if attempt in waiting
        }
        transfers |= {
            attempt: TransferStall.begin(prefilled, queued, _count_input_tokens(attempt))
            for attempt in waiting
            if attempt not in previous
        }
        self._transfers[launch] = transfers
        tokens_ahead = 0
        for attempt, progress in list(transfers.items()):
            if progress.looks:
                tokens_ahead += _count_input_tokens(attempt)
            stalled = progress.stalled(now, self._context.limits.stall, tokens_ahead, attempt.stream.state.migrations)
            if stalled and self._may_move(attempt, launch):
                attempt.transfer_failed("stalled", f"no KV cache arrived for {now - progress.since:.1f} s")

    def forget(self, launch: str) -> None:
        """Drop the state of a launch that has none of our streams."""
        self._loads.pop(launch, None)
        self._transfers.pop(launch, None)

    def _can_receive(self, decode: str) -> bool:
        """Return whether the decode worker is running and has memory. A stalled one is left to the stall policy."""
        load = self._loads.get(decode)
        if load is None or load.num_prealloc_ready_tokens or _is_compiling(load):
            return False
        return not self._table.health_of(decode).quarantine

    def _may_move(self, attempt: Attempt, prefill: str) -> bool:
        stream = attempt.stream
        if stream.state.migrations >= stream.state.migration_limit:
            return False
        routes = (self._router.alternative(stream, (half,), urgent=True) for half in (prefill, attempt.launch))
        return any(route is not None and route.checked for route in routes)


def _is_compiling(load: EngineLoad) -> bool:
    return load.queues is not None and load.queues.grammar > 0


def _count_input_tokens(attempt: Attempt) -> int:
    return attempt.stream.job.prompt_tokens + attempt.base
