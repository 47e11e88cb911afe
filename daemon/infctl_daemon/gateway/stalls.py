"""Moves, keeps or fails the requests on a stalled worker, as `domain.stall_policy` decides.

Invariant: a request leaves a stalled worker only when another group is ready for it. Until the hang deadline a stall
fails no request, since the worker may only be slow.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from infctl.domain import request_events as ev
from infctl.domain.model import EndpointState
from infctl.domain.request import movable
from infctl.domain.request_events import Break
from infctl.domain.stall_policy import SLOW_PREFILL, Action, Affected, Stall, decide

if TYPE_CHECKING:
    from infctl_daemon.gateway.attempt import Attempt
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream


class Stalls:
    """`attempts(launch)` returns the attempts that depend on a launch."""

    def __init__(self, core: Core, attempts: Callable[[str], Iterable[Attempt]]) -> None:
        self._core = core
        self._attempts = attempts
        self._unusual_moved_at = -math.inf

    def handle(self, launch: str, why: str, seconds: float, unreachable: float = 0.0) -> None:
        """Act on a stall that has lasted `seconds`; called again and again while it lasts."""
        core = self._core
        record, rate = core.fleet.record(launch), core.prefills.told(launch)[0] or SLOW_PREFILL
        # a launch that has left the routing table is not waited for
        hang = record.hang_seconds if record else 0.0
        unfit = record is None or record.state == EndpointState.UNFIT or record.rank_stopped
        stall = Stall(seconds, core.limits.stall, hang, unreachable, core.prefills.step(launch), unfit)
        for stream in core.recovery.in_order(attempt.stream for attempt in self._attempts(launch)):
            if (attempt := stream.attempt) is None:
                continue
            action = decide(stall, _affected(stream, attempt, rate))
            if action is Action.FAIL:
                core.counters["poison"] += 1
                stream.feed(ev.Condemned(f"its worker made no progress on it within the hang deadline of {hang:g} s"))
            elif seconds >= hang or self._may_move(action, attempt, launch, urgent=unfit or unreachable > 0):
                stream.moved_as_suspect |= action in (Action.MOVE_SUSPECT, Action.MOVE_UNUSUAL)
                stream.feed(ev.LaunchLost(launch, Break.FROZEN, why))

    def _may_move(self, action: Action, attempt: Attempt, launch: str, *, urgent: bool) -> bool:
        """Return whether the pool has the ready groups that the action needs."""
        core = self._core
        if action is Action.STAY or (route := core.alternative(attempt.stream, (launch,), urgent=urgent)) is None:
            return False
        if action is not Action.MOVE_UNUSUAL:
            return True
        # one at a time, so that the stall it may cause is seen before the next one takes another group
        if core.now() - self._unusual_moved_at < 2 * core.limits.stall:
            return False
        taken = (route.prefill or route.speaker).launch
        if core.alternative(attempt.stream, (launch, taken), urgent=True) is None:
            return False
        self._unusual_moved_at = core.now()
        return True


def _affected(stream: Stream, attempt: Attempt, rate: float) -> Affected:
    job, state = stream.job, stream.state
    sampling = job.sampling
    penalised = sampling.frequency_penalty or sampling.presence_penalty or sampling.repetition_penalty != 1.0
    return Affected(
        tokens=state.committed - attempt.base,
        age=stream.waited(),
        prefill=(len(job.prompt_ids) + state.committed) / rate,
        compiles=bool(penalised or sampling.extras or sampling.seed is not None or job.logprobs is not None),
        movable=movable(state) and state.migrations < state.migration_limit,
        moved=stream.moved_as_suspect,
    )
