"""Finds stalls that a heartbeat does not show: output that is lost behind a live scheduler, or one stalled stream.

Invariant: silence alone is never enough. For a worker, its own count of decode steps or its daemon must agree; for one
stream, the others in its batch must be getting tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from infctl.domain import request_events as ev
from infctl.domain.model import EndpointState
from infctl.domain.request_events import Break
from infctl.domain.stall import Output, Still

if TYPE_CHECKING:
    from infctl_daemon.gateway.attempt import Attempt
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.engines import EngineLoad

REST = 40.0  # seconds: daemons ask for an answer more often than that
_DOUBTED = (EndpointState.SUSPECT, EndpointState.UNFIT)


class Muted:
    """Looks whenever somebody has asked a launch for its loads, which is each second while it carries streams."""

    def __init__(self, core: Core, on_stall: Callable[[str, str, float, float], None]) -> None:
        self._core = core
        self._on_stall = on_stall
        self._outputs: dict[str, Output] = {}
        self._still: dict[str, dict[Attempt, Still]] = {}
        self._stamps: dict[str, tuple[float, ...]] = {}
        self._prefills: dict[str, tuple[float, float]] = {}  # tokens, and when they last became more

    def looked(self, launch: str, loads: Sequence[EngineLoad], attempts: Sequence[Attempt]) -> None:
        core = self._core
        heard = core.pulse.last.get(launch)
        if heard is None or not loads:
            self.forget(launch)
            return
        now, stall = core.now(), core.limits.stall
        waiting = sum(one.num_waiting_reqs for one in loads)  # those that were put back count among them
        speaking = sum(a.stream.decoding for a in attempts) - waiting
        steps = sum(one.decode_moments[0] for one in loads if one.decode_moments)
        idle = not waiting and not any(one.num_running_reqs for one in loads)
        before = self._outputs.get(launch, Output())
        output = self._outputs[launch] = before.looked(steps, heard, speaking, idle=idle)
        others = heard > before.heard and steps > before.steps and not waiting
        self._each(launch, attempts, others=self._one_batch(launch, loads) and others)
        record = core.fleet.record(launch)
        silent = now - heard
        prefilled = sum(one.total_prefill_uncached_tokens or 0 for one in loads)
        known, grew_at = self._prefills.get(launch, (prefilled, heard))
        if prefilled != known:
            grew_at = now
        self._prefills[launch] = (prefilled, grew_at)
        stalled = min(silent, now - grew_at)
        if output.muted(now, stall):
            self._muted(launch, f"no token for {silent:.1f} s although its scheduler is running", silent)
        elif record is not None and record.state in _DOUBTED and stalled >= stall and steps == before.steps:
            self._on_stall(launch, f"no token for {silent:.1f} s, and its daemon's checks fail too", stalled, 0.0)

    def forget(self, launch: str) -> None:
        """It carries no stream of ours."""
        for kept in (self._outputs, self._still, self._stamps, self._prefills):
            kept.pop(launch, None)

    def _one_batch(self, launch: str, loads: Sequence[EngineLoad]) -> bool:
        """With several schedulers one may prefill while another decodes; only one that stands still counts then."""
        stamps = tuple(one.timestamp for one in loads)
        before, self._stamps[launch] = self._stamps.get(launch, ()), stamps
        return len(stamps) == 1 or any(old == new for old, new in zip(before, stamps, strict=False))

    def _each(self, launch: str, attempts: Sequence[Attempt], *, others: bool) -> None:
        """Streams that stand still while the others go on leave the worker, and it keeps the others."""
        now, known = self._core.now(), self._still.get(launch, {})
        seen = self._still[launch] = {
            attempt: (known.get(attempt) or Still(-1, now)).looked(len(attempt.stream.tokens), others, now)
            for attempt in attempts
            if attempt.stream.decoding
        }
        for attempt in [a for a, still in seen.items() if still.stalled(now, self._core.limits.stall)]:
            why = f"no token for {now - seen.pop(attempt).since:.1f} s, while others on its worker go on"
            self._core.counters["streams_stalled"] += 1
            attempt.stream.feed(ev.AttemptBroken(attempt.epoch, launch, Break.FROZEN, why))

    def _muted(self, launch: str, why: str, seconds: float) -> None:
        if self._core.fleet.quarantine(launch, why, silent=True):
            asyncio.get_running_loop().call_later(REST, self._core.fleet.release, launch, why)
        self._on_stall(launch, why, seconds, seconds)  # its output does not reach us
