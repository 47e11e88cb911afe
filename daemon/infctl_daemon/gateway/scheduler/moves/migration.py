"""Moves streams away from a worker that may still produce tokens: for an operator, a drain, a straggler or a stall.

Invariants: the source keeps a stream until its target is prepared (ADR 27), so a target that fails costs the stream
nothing. A preparation is dropped when its reason has gone. Each move is counted before the next is routed, which
spreads the load.
"""

import asyncio
import random
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import structlog

from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.machine import RUNNING, is_movable
from infctl.domain.routing.moves.failed_slices import NO_FAILED_SLICES, FailedSlices
from infctl.domain.routing.moves.slices import Source
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.failover import NOTICE_WAIT, PEER_REPORT_WAIT, STALL_NOTICE_WINDOW, Failover
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.scheduler.moves.preparation import Move, Preparation
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
TICK_SECONDS = 0.25  # that of the stall detector, whose findings it acts on
MAX_SEARCHES = 8  # for a target with room, in one tick; each takes milliseconds with a long context


@dataclass(frozen=True, slots=True)
class NotMigrated:
    """Why a stream stayed. `reason` is a stable code: ended, searching, not-recoverable or no-other-worker."""

    reason: str
    message: str


@dataclass(eq=False)
class Migrator:
    """`draining` maps the launches whose streams should move to their groups."""

    table: RoutingWatcher
    registry: StreamRegistry
    router: Router
    admission: Admission
    failover: Failover
    queue: PrefillQueue
    draining: dict[str, str] = field(default_factory=dict)
    _failed_slices: WeakKeyDictionary[Stream, FailedSlices] = field(default_factory=WeakKeyDictionary)
    _known_launches: set[str] = field(default_factory=set)

    def move(self, stream: Stream, by: str, to: str = "", *, is_named: bool = False) -> NotMigrated | None:
        """Start a planned move, to the group `to` if given. Return None if it is being prepared."""
        state = stream.state
        if state.phase not in RUNNING:
            return NotMigrated("ended", f"it is {state.phase.value}")
        if not state.launch:
            return NotMigrated("searching", "it is waiting for a worker")
        if not is_movable(state):
            return NotMigrated("not-recoverable", f"it cannot be continued elsewhere: {stream.contract_reason}")
        if self.has_failed_often(stream) and not is_named:
            why = "other workers keep failing to prefill it; name the stream to try it anyway"
            return NotMigrated("no-other-worker", why)
        switch = ev.MigrateRequested(by, to)
        move = Move(Source.HEALTHY, switch, state.launch, f"moved by {by}", state.committed, to=to, is_named=is_named)
        if not self.router.can_migrate(stream, to) or not self._prepare(stream, move):
            return NotMigrated("no-other-worker", f"no other ready group{f' {to}' if to else ''} can take it")
        self.failover.suspects.release(stream)  # or its attempt on the target would fail
        return None

    def leave_stall(self, stream: Stream, launch: str, why: str, seconds: float, *, is_suspect: bool = False) -> None:
        """Move a stream off a launch that has stalled for `seconds`, unless that wakes first.

        One that `is_suspect` of the stall must not hold two workers at once (R6).
        """
        if self.is_leaving_stall(stream):
            return
        switch = ev.LaunchLost(launch, Break.FROZEN, why)
        since = stream.context.now() - seconds
        move = Move(Source.STALLED, switch, launch, why, len(stream.tokens), since, avoid=stream.state.excluded)
        if stream.attempt and stream.state.committed > stream.attempt.base:  # or it came during the stall
            self.failover.note_loss(stream, launch, STALL_NOTICE_WINDOW)  # a crash looks like a stall at first
        if is_suspect or self.has_failed_often(stream) or not self._prepare(stream, move):
            stream.context.metrics.count(BROKEN, Break.FROZEN)
            stream.feed(switch)

    def is_leaving_stall(self, stream: Stream) -> bool:
        """Return whether a preparation will take the stream off its stalled worker.

        A planned move does too, unless it waits for room on the one group that an operator named.
        """
        preparation = self.queue.preparations.get(stream)
        return preparation is not None and not (preparation.move.to and preparation.full_since)

    def on_woken(self, launch: str) -> None:
        """Drop what was prepared for a stall that has ended."""
        for preparation in list(self.queue.preparations.values()):
            if preparation.move.source is Source.STALLED and preparation.move.origin == launch:
                self.queue.drop(preparation)

    def call_off(self, stream: Stream, by: str) -> None:
        """Drop the stream's planned move, if `by` has asked for it."""
        preparation = self.queue.preparations.get(stream)
        if preparation is not None and preparation.move.switch == ev.MigrateRequested(by, preparation.move.to):
            self.queue.drop(preparation)

    def _prepare(self, stream: Stream, move: Move) -> bool:
        """Return whether the move has a target. It then replaces the stream's earlier one."""
        prompt = self.router.lookup(stream)
        exclude = (move.origin, *move.avoid)
        tried = self._failed_slices.get(stream, NO_FAILED_SLICES).tried
        route = self.router.find_target(stream, prompt, (*exclude, *tried), move.to)
        if route is None and tried:
            route = self.router.find_target(stream, prompt, exclude, move.to)
        if route is not None:
            stream.drop_preparation()
            self.queue.add(stream, move, route, prompt)
        return route is not None

    def has_failed_often(self, stream: Stream) -> bool:
        """Check whether it may have crashed a target, or has lately failed on so many that an attempt would too."""
        if self.failover.suspects.is_likely_cause(stream):
            return True
        failed = self._failed_slices.get(stream, NO_FAILED_SLICES)
        now = stream.context.now()
        return failed.is_paused(sum(self._may_have_crashed(launch, now) for launch in failed.launches), now)

    def _may_have_crashed(self, launch: str, now: float) -> bool:
        return self.table.record(launch) is None or not self.table.health_of(launch).is_available(now)

    # targets
    def on_slice_failed(self, preparation: Preparation, launch: str, *, may_be_cause: bool, has_exited: bool) -> None:
        """Look for another target for a stream that its source still has."""
        stream = preparation.stream
        if may_be_cause:
            failed = self._failed_slices.get(stream, NO_FAILED_SLICES)
            self._failed_slices[stream] = failed.add(launch, stream.context.now())
        if may_be_cause and has_exited:
            self.failover.note_loss(stream, launch, has_source=True)
            judged_at = stream.context.now() + NOTICE_WAIT + PEER_REPORT_WAIT
            preparation.move = replace(preparation.move, not_before=judged_at)
        if not self.has_failed_often(stream):
            self._route_again(preparation, (launch,))

    def on_launch_ended(self, launch: str) -> list[Stream]:
        """Close the slices on the launch. Return the streams that must fail over as if they had run there."""
        interrupted = []
        for stream, preparation in list(self.queue.preparations.items()):
            if launch not in preparation.launches or not self.queue.has_slice(preparation):
                continue
            self.queue.drop(preparation)
            if not preparation.move.source.is_alive:
                stream.feed(ev.SliceLost(stream.state.epoch, launch, preparation.move.since))
                interrupted.append(stream)
            else:
                self.on_slice_failed(preparation, launch, may_be_cause=True, has_exited=True)
        return interrupted

    def _route_again(self, preparation: Preparation, avoid: tuple[str, ...] = ()) -> None:
        """Find a target for the stream of a closed preparation."""
        move = preparation.move
        if move.source.is_alive:
            self._prepare(preparation.stream, replace(move, avoid=move.avoid + avoid))
        elif move.switch is not None:
            preparation.stream.feed(move.switch)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self.queue.check()
            self._check_targets()
            self._find_room()
            self._hand_over()

    def _check_targets(self) -> None:
        """Route again the streams whose target has gone or stalled, and those that a new launch could take sooner."""
        grown_models = self._find_grown_models()
        for stream, preparation in list(self.queue.preparations.items()):
            if stream.preparation is not preparation:
                continue
            is_unstarted = not (self.queue.has_slice(preparation) or preparation.confirmed)
            if preparation.has_woken:
                self.queue.drop(preparation)
            elif self._must_leave_target(preparation) or (is_unstarted and stream.job.request.model in grown_models):
                self.queue.drop(preparation)
                self._route_again(preparation)

    def _find_room(self) -> None:
        """Give some of the streams that wait for a full target one that has room."""
        waiting = [preparation for preparation in self.queue.preparations.values() if preparation.full_since]
        for preparation in random.sample(waiting, min(len(waiting), MAX_SEARCHES)):
            stream = preparation.stream
            move = preparation.move
            prompt = self.router.lookup(stream)
            exclude = (move.origin, preparation.route.decoder.launch, *move.avoid, *stream.state.excluded)
            if (route := self.router.find_target(stream, prompt, exclude, move.to, needs_room=True)) is None:
                continue
            preparation.close()
            self.queue.add(stream, move, route, prompt)

    def _find_grown_models(self) -> set[str]:
        """Return the models that have got a new launch since the last call, while there were preparations."""
        known = self._known_launches
        if not self.queue.preparations:
            known.clear()
            return set()
        new = [endpoint for endpoint in self.table.endpoints() if endpoint.launch not in known]
        models = {endpoint.model for endpoint in new} if known else set()
        known.update(endpoint.launch for endpoint in new)
        return models

    def _must_leave_target(self, preparation: Preparation) -> bool:
        """Return whether the preparation needs another target.

        A stream leaves a stalled target only if there is another, which it would not stall too.
        """
        move = preparation.move
        if self.queue.is_target_gone(preparation):
            return True
        if not self.queue.is_target_stalled(preparation) or self.queue.may_have_stalled_target(preparation):
            return False
        if move.source is Source.NONE and preparation.stream.caller.pin:
            return False
        exclude = (move.origin, *move.avoid) if move.source.is_alive else ()
        return not move.to and self.router.alternative(preparation.stream, exclude, urgent=True) is not None

    # drains
    def endpoint_changed(self, record: EndpointRecord) -> None:
        """Track hand-overs for drains, and retry what the changed endpoint may now take."""
        if record.hand_over_at:
            self.draining[record.launch] = record.group
        # a draining launch that registers again has no hand-over time
        elif record.state != EndpointState.DRAINING and record.launch in self.draining:
            del self.draining[record.launch]
            for stream in self.registry.streams_on(record.launch):
                self.call_off(stream, _name_drain(record.group))
        self.wake()

    def wake(self) -> None:
        """Retry queued requests, replays and hand-overs, because a worker may have become routable."""
        self.failover.replays.wake()
        self.admission.wake()
        self._hand_over()

    def _hand_over(self) -> None:
        for launch, group in list(self.draining.items()):
            if self.table.record(launch) is None:
                del self.draining[launch]
                continue
            streams = [stream for stream in self.registry.streams_on(launch) if self._is_due_to_move(stream)]
            if moved := sum(self.move(stream, _name_drain(group)) is None for stream in streams):
                log.info("drain.handed_over", group=group, launch=launch, moved=moved, left=len(streams) - moved)

    def _is_due_to_move(self, stream: Stream) -> bool:
        """Return whether a drain should move this stream now.

        A step that was sent to the draining launch stays, while the contexts of its conversations are copied.
        """
        routing = stream.placement.routing
        is_invited = routing is not None and routing.by == "drain"
        return stream.preparation is None and not (is_invited and self.router.is_leaving(stream.placement.launch))


def _name_drain(group: str) -> str:
    return f"the drain of {group}"
