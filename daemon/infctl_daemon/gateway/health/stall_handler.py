"""Moves, keeps or fails the requests on a stalled worker, as `domain.request.stall_policy` decides.

Invariant: a request leaves a stalled worker only when another group is prepared for it. Until the hang deadline a
stall fails no request, since the worker may only be slow.
"""

import math
from collections.abc import Callable

from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.machine import is_movable
from infctl.domain.request.stall_policy import SLOW_PREFILL, Action, Affected, Stall, decide
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.health.pending_prefill import PendingPrefill
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.migration import Migrator
from infctl_daemon.gateway.scheduler.replay_queue import sort_by_urgency
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.scheduler.suspects import Suspects
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import LiveAttempt
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream


class StallHandler:
    """Gathers the facts about each affected request, and carries out the decision."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        registry: StreamRegistry,
        router: Router,
        migrator: Migrator,
        suspects: Suspects,
        prefills: PendingPrefill,
        unsent_tokens: Callable[[Attempt], int],
    ) -> None:
        self._context = context
        self._table = table
        self._registry = registry
        self._router = router
        self._migrator = migrator
        self._suspects = suspects
        self._prefills = prefills
        self._unsent_tokens = unsent_tokens
        self._unusual_moved_at = -math.inf

    def handle(self, launch: str, why: str, seconds: float, unreachable: float = 0.0) -> None:
        """Act on a stall that has lasted `seconds`; called repeatedly while it lasts."""
        record = self._table.record(launch)
        prefill_rate = self._prefills.stats(launch)[0] or SLOW_PREFILL
        # a launch that has left the routing table is not waited for
        hang_seconds = record.hang_seconds if record else 0.0
        unfit = record is None or record.state == EndpointState.UNFIT or record.rank_stopped
        stall = Stall(
            seconds=seconds,
            limit=self._context.limits.stall,
            hang=hang_seconds,
            unreachable=unreachable,
            step=self._prefills.step(launch),
            unfit=unfit,
        )
        unsent = {attempt.stream: self._unsent_tokens(attempt) for attempt in self._registry.attempts_on(launch)}
        for stream in sort_by_urgency(unsent):
            if (attempt := stream.attempt) is None:
                continue
            action = decide(stall, _describe_request(stream, attempt, prefill_rate, unsent[stream]))
            if action is Action.FAIL:
                self._suspects.add_crash(stream, launch, stream.placement.group, is_starting=True)
                self._suspects.judge(launch, [stream], why)  # or copies would hang one engine after another
                self._context.metrics.count(BROKEN, Break.FROZEN)
                stream.feed(
                    ev.Condemned(f"its worker made no progress on it within the hang deadline of {hang_seconds:g} s")
                )
            elif seconds >= hang_seconds:
                self._context.metrics.count(BROKEN, Break.FROZEN)
                stream.feed(ev.LaunchLost(launch, Break.FROZEN, why))
            elif not self._migrator.is_leaving_stall(stream) and self._may_move(
                action, stream, launch, urgent=unfit or unreachable > 0
            ):
                self._migrator.leave_stall(stream, launch, why, seconds, is_suspect=action is not Action.MOVE)

    def _may_move(self, action: Action, stream: Stream, launch: str, *, urgent: bool) -> bool:
        """Return whether the pool has the ready groups that the action needs, and they have not failed the stream."""
        if action is Action.STAY or self._migrator.has_failed_often(stream):
            return False
        route = self._router.alternative(stream, (launch,), urgent=urgent)
        if route is None:
            return False
        if action is not Action.MOVE_UNUSUAL:
            return True
        # one at a time, so that the stall it may cause is seen before the next one takes another group
        if self._context.now() - self._unusual_moved_at < 2 * self._context.limits.stall:
            return False
        target_launch = (route.prefill or route.decoder).launch
        if self._router.alternative(stream, (launch, target_launch), urgent=True) is None:
            return False
        self._unusual_moved_at = self._context.now()
        return True


def _describe_request(stream: Stream, attempt: LiveAttempt, prefill_rate: float, unsent_tokens: int) -> Affected:
    job = stream.job
    state = stream.state
    sampling = job.sampling
    penalised = sampling.frequency_penalty or sampling.presence_penalty or sampling.repetition_penalty != 1.0
    return Affected(
        tokens=state.committed - attempt.base + unsent_tokens,
        age=stream.seconds_since_dispatch(),
        prefill=(job.prompt_tokens + state.committed) / prefill_rate,
        compiles=bool(penalised or sampling.extras or sampling.seed is not None or job.logprobs is not None),
        movable=(is_movable(state) or state.restartable) and state.migrations < state.migration_limit,
        moved=stream.moved_as_suspect,
    )
