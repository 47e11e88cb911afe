"""Finds stalls that a heartbeat does not show: output that is lost behind a live scheduler, or one stalled stream.

Invariant: silence alone is never enough. For a worker, its own count of decode steps or its daemon must agree; for one
stream, the others in its batch must be getting tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.stall import OutputStall, StreamStall
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.upstream.last_seen import LastSeen

QUARANTINE_SECONDS = 40.0  # seconds; longer than the interval of the daemons' canary requests
_UNHEALTHY = (EndpointState.SUSPECT, EndpointState.UNFIT)


class OutputStallDetector:
    """Runs after each load poll, once a second while a launch has streams."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        last_seen: LastSeen,
        on_stall: Callable[[str, str, float, float], None],
    ) -> None:
        self._context = context
        self._table = table
        self._last_seen = last_seen
        self._on_stall = on_stall
        self._outputs: dict[str, OutputStall] = {}
        self._streams: dict[str, dict[Attempt, StreamStall]] = {}
        self._stamps: dict[str, tuple[float, ...]] = {}
        self._prefills: dict[str, tuple[float, float]] = {}  # prefilled tokens, and when they last grew

    def observe_load(self, launch: str, loads: Sequence[EngineLoad], attempts: Sequence[Attempt]) -> None:
        last_frame = self._last_seen.last.get(launch)
        if last_frame is None or not loads:
            self.forget(launch)
            return
        now, stall = self._context.now(), self._context.limits.stall
        waiting = sum(one.num_waiting_reqs for one in loads)  # includes retracted requests
        decoding = sum(a.stream.decoding for a in attempts) - waiting
        steps = sum(one.decode_moments[0] for one in loads if one.decode_moments)
        idle = not waiting and not any(one.num_running_reqs for one in loads)
        before = self._outputs.get(launch, OutputStall())
        output = self._outputs[launch] = before.looked(steps, last_frame, decoding, idle=idle)
        others = last_frame > before.heard and steps > before.steps and not waiting
        self._each(launch, attempts, others=self._one_batch(launch, loads) and others)
        record = self._table.record(launch)
        silent = now - last_frame
        prefilled = sum(one.total_prefill_uncached_tokens or 0 for one in loads)
        known, grew_at = self._prefills.get(launch, (prefilled, last_frame))
        if prefilled != known:
            grew_at = now
        self._prefills[launch] = (prefilled, grew_at)
        stalled = min(silent, now - grew_at)
        if output.muted(now, stall):
            self._output_lost(launch, f"no token for {silent:.1f} s although its scheduler is running", silent)
        elif record is not None and record.state in _UNHEALTHY and stalled >= stall and steps == before.steps:
            self._on_stall(launch, f"no token for {silent:.1f} s, and its daemon's checks fail too", stalled, 0.0)

    def forget(self, launch: str) -> None:
        """Drop the state of a launch that has none of our streams."""
        for state in (self._outputs, self._streams, self._stamps, self._prefills):
            state.pop(launch, None)

    def _one_batch(self, launch: str, loads: Sequence[EngineLoad]) -> bool:
        """Return whether streams can be compared: there is one scheduler, or one of several has stalled."""
        stamps = tuple(one.timestamp for one in loads)
        before, self._stamps[launch] = self._stamps.get(launch, ()), stamps
        return len(stamps) == 1 or any(old == new for old, new in zip(before, stamps, strict=False))

    def _each(self, launch: str, attempts: Sequence[Attempt], *, others: bool) -> None:
        """Fail over single streams that stall while the others on the worker make progress."""
        now, known = self._context.now(), self._streams.get(launch, {})
        seen = self._streams[launch] = {
            attempt: (known.get(attempt) or StreamStall(-1, now)).looked(len(attempt.stream.tokens), others, now)
            for attempt in attempts
            if attempt.stream.decoding
        }
        for attempt in [a for a, progress in seen.items() if progress.stalled(now, self._context.limits.stall)]:
            why = f"no token for {now - seen.pop(attempt).since:.1f} s, while other streams on its worker make progress"
            self._context.counters["streams_stalled"] += 1
            self._context.metrics.count(BROKEN, Break.FROZEN)
            attempt.stream.feed(ev.AttemptBroken(attempt.epoch, launch, Break.FROZEN, why))

    def _output_lost(self, launch: str, why: str, seconds: float) -> None:
        if self._table.quarantine(launch, why, silent=True):
            asyncio.get_running_loop().call_later(QUARANTINE_SECONDS, self._table.release, launch, why)
        self._on_stall(launch, why, seconds, seconds)  # its output does not reach us
