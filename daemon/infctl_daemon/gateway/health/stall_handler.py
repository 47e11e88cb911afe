"""Moves, keeps or fails the requests on a stalled worker, as `domain.request.stall_policy` decides.

Invariant: a request leaves a stalled worker only when another group is prepared for it. Until the hang deadline a
stall fails no request, since the worker may only be slow.
"""

from collections.abc import Callable

from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.machine import is_movable
from infctl.domain.request.stall_policy import SLOW_PREFILL, Action, Affected, Stall, decide, may_be_cause
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.health.pending_prefill import PendingPrefill
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.moves.migration import Migrator
from infctl_daemon.gateway.scheduler.queues.replay_queue import sort_by_urgency
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.attempt import Attempt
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

    def handle(self, launch: str, why: str, seconds: float, unreachable: float = 0.0) -> None:
        """Act on a stall that has lasted `seconds`; called repeatedly while it lasts."""
        record = self._table.record(launch)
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
        if unfit:
            self.clear_blame(launch)
        failing = [*self._handle_attempts(launch, why, stall), *self._handle_slices(launch, stall)]
        if failing:
            why = f"its worker made no progress on it within the hang deadline of {hang_seconds:g} s"
            self._fail(launch, failing, why)

    def clear_blame(self, launch: str) -> None:
        """Count a stall against no request, because it is over or has another cause, unless the launch has ended."""
        if self._table.record(launch) is None or self._table.fault_of(launch) is not None:
            return
        self._suspects.clear([launch])
        for stream in self._registry.streams.values():
            if launch in stream.stalls:
                stream.stalls = tuple(other for other in stream.stalls if other != launch)

    def _handle_attempts(self, launch: str, why: str, stall: Stall) -> list[Stream]:
        """Return the streams that must fail."""
        failing = []
        unsent = {attempt.stream: self._unsent_tokens(attempt) for attempt in self._registry.attempts_on(launch)}
        for stream in sort_by_urgency(unsent):
            if (attempt := stream.attempt) is None:
                continue
            request = self._describe_request(stream, launch, stream.state.committed - attempt.base + unsent[stream])
            action = decide(stall, request)
            self._blame(stream, launch, stall, request, action)
            if action is Action.FAIL:
                failing.append(stream)
            elif stall.seconds >= stall.hang:
                self._context.metrics.count(BROKEN, Break.FROZEN)
                stream.feed(ev.LaunchLost(launch, Break.FROZEN, why))
            elif action in (Action.MOVE, Action.MOVE_ONCE) and self._may_move(stream, launch, stall):
                self._migrator.leave_stall(stream, launch, why, stall.seconds, is_suspect=action is Action.MOVE_ONCE)
        return failing

    def _handle_slices(self, launch: str, stall: Stall) -> list[Stream]:
        """A slice can hang its target like any other prefill. Return the streams that must fail."""
        failing = []
        for preparation, request in self._migrator.queue.list_slices(launch):
            stream = preparation.stream
            age = self._context.now() - request.sent_at
            is_repeat = self._is_repeat(stream, launch)
            affected = Affected(tokens=0, age=age, prefill=0.0, is_repeat=is_repeat)  # a slice is short
            action = decide(stall, affected)
            self._blame(stream, launch, stall, affected, action)
            request.is_likely_cause = action in (Action.HOLD, Action.SUSPECT, Action.FAIL)
            if action is Action.FAIL:
                failing.append(stream)
        return failing

    def _describe_request(self, stream: Stream, launch: str, tokens: int) -> Affected:
        job = stream.job
        state = stream.state
        sampling = job.sampling
        penalised = sampling.frequency_penalty or sampling.presence_penalty or sampling.repetition_penalty != 1.0
        prefill_rate = self._prefills.stats(launch)[0] or SLOW_PREFILL
        return Affected(
            tokens=tokens,
            age=stream.seconds_since_dispatch(),
            prefill=(job.prompt_tokens + state.committed) / prefill_rate,
            compiles=bool(penalised or sampling.extras or sampling.seed is not None or job.logprobs is not None),
            movable=(is_movable(state) or state.restartable) and state.migrations < state.migration_limit,
            is_repeat=self._is_repeat(stream, launch),
        )

    def _list_other_hangs(self, stream: Stream, launch: str) -> list[str]:
        """Return the other launches that stalled on the stream, and are still stalled or have ended."""
        others = (other for other in stream.stalls if other != launch)
        return [other for other in others if self._table.may_be_busy(other) or self._table.record(other) is None]

    def _is_repeat(self, stream: Stream, launch: str) -> bool:
        other_crashes = set(self._suspects.crashes_of(stream)) - {launch}
        return bool(other_crashes or self._list_other_hangs(stream, launch))

    def _blame(self, stream: Stream, launch: str, stall: Stall, request: Affected, action: Action) -> None:
        """Note what the stall says about the stream. Its client may time out, and send it to the next worker."""
        if may_be_cause(stall, request) and launch not in stream.stalls:
            stream.stalls += (launch,)
        if action in (Action.SUSPECT, Action.FAIL) and launch not in self._suspects.crashes_of(stream):
            record = self._table.record(launch)
            group = record.group if record else ""
            for other in self._list_other_hangs(stream, launch):
                self._suspects.add_crash(stream, other, group, is_starting=False, is_hang=True)
            self._suspects.add_crash(stream, launch, group, is_starting=request.is_starting, is_hang=True)

    def _may_move(self, stream: Stream, launch: str, stall: Stall) -> bool:
        """Check that it is not moving yet, that another group is ready, and that others have not kept failing it."""
        if self._migrator.is_leaving_stall(stream) or self._migrator.has_failed_often(stream):
            return False
        return self._router.alternative(stream, (launch,), urgent=stall.unfit or stall.unreachable > 0) is not None

    def _fail(self, launch: str, streams: list[Stream], why: str) -> None:
        """A stream that has only a slice on the launch goes on where it is."""
        self._suspects.judge(launch, streams, why)
        for stream in streams:
            self._context.metrics.count(BROKEN, Break.FROZEN)
            if stream.attempt and launch not in stream.attempt.launches:
                stream.drop_preparation()
            else:
                stream.feed(self._suspects.error_of(stream) or ev.LaunchLost(launch, Break.FROZEN, why))
