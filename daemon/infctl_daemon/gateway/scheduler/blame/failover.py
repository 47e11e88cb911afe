"""Fails over the streams that have lost their engine, except for the likely causes of its crash."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from infctl.domain.causes import Kind, is_unexplained, traits
from infctl.domain.request import events as ev
from infctl.domain.request.machine import Phase, is_movable
from infctl.domain.request.phases import has_just_started
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.load_limits import LoadLimits
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.queues.replay_queue import ReplayQueue, sort_by_urgency
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

NOTICE_WAIT = 1.0  # seconds that a possible cause of a crash waits for the fault notice
NOTICE_WINDOW = 5.0  # seconds within which a notice explains a broken connection,
STALL_NOTICE_WINDOW = 30.0  # or a stall: SGLang dies 4 s after a segfault, and later if it dumps core
PEER_REPORT_WAIT = 0.5  # seconds that a likely cause waits for other gateways' reports of the same crash


class _Loss(NamedTuple):
    """A stream has lost an engine. One that `has_source` has only lost the target of a move, and goes on."""

    expires_at: float
    is_starting: bool
    has_source: bool


@dataclass(eq=False)
class Failover(StreamObserver):
    """A crash counts once against each of its streams, whether the broken connection or the notice comes first."""

    context: GatewayContext
    table: RoutingWatcher
    replays: ReplayQueue
    suspects: Suspects
    load_limits: LoadLimits
    await_aborts: Callable[[str, float], Awaitable[bool]] = field(init=False)  # until a launch confirms them
    crash_loads: dict[str, int] = field(default_factory=dict)  # for peers: our streams on launches that just crashed
    _losses: WeakKeyDictionary[Stream, dict[str, _Loss]] = field(default_factory=WeakKeyDictionary)  # and by launch

    def note_loss(self, stream: Stream, launch: str, seconds: float = NOTICE_WINDOW, has_source: bool = False) -> _Loss:
        """Count the launch's crash against the stream, if a notice tells of one within `seconds`."""
        generated = stream.state.committed - stream.attempt.base if stream.attempt else 0
        loss = _Loss(self.context.now() + seconds, has_source or has_just_started(generated), has_source)
        self._losses.setdefault(stream, {})[launch] = loss
        return loss

    def attempt_ended(self, attempt: Attempt) -> None:
        stream = attempt.stream
        if stream.state.phase in (Phase.CANCELLING, Phase.FAILED) and has_just_started(len(stream.tokens)):
            for launch in attempt.launches:
                self.context.spawn(self._suspect_until_dropped(stream, launch))

    async def _suspect_until_dropped(self, stream: Stream, launch: str) -> None:
        """A starting request stays a possible cause until the engine has dropped it, which a dying one cannot do."""
        loss = self.note_loss(stream, launch, STALL_NOTICE_WINDOW)
        await self.await_aborts(launch, STALL_NOTICE_WINDOW)
        if self.table.may_be_busy(launch):  # an engine cannot confirm every abort, such as an embedding's
            await asyncio.sleep(loss.expires_at - self.context.now())  # nothing else refers to the stream
        self._losses[stream].pop(launch, None)

    def on_failure(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """Fail over after a broken connection. A stream that could be blamed, or would end, waits for the notice."""
        if event.kind is not ev.Break.REFUSED or event.spends:  # or the engine never saw it
            could_be_blamed = self.note_loss(stream, event.launch).is_starting or self.suspects.crashes_of(stream)
            if could_be_blamed or not (is_movable(stream.state) or stream.state.restartable):
                asyncio.get_running_loop().call_later(NOTICE_WAIT, stream.feed, event)  # it is stale after a notice
                return
        stream.feed(event)

    def on_launch_ended(self, notice: FaultNotice, running: list[Stream]) -> None:
        for stream in running:
            self.note_loss(stream, notice.launch)
        now = self.context.now()
        noted = {stream: lost.pop(notice.launch) for stream, lost in self._losses.items() if notice.launch in lost}
        losses = {stream: loss for stream, loss in noted.items() if now < loss.expires_at and not stream.finish_reason}
        likely_causes = {}
        if is_unexplained(notice.reason, notice.precedence, notice.xid):
            for stream, loss in losses.items():
                self.suspects.add_crash(stream, notice.launch, notice.group, is_starting=loss.is_starting)
            likely_causes = {stream: loss for stream, loss in losses.items() if self.suspects.is_likely_cause(stream)}
            self.crash_loads[notice.launch] = len(losses)
            self.table.publish_soon()
            asyncio.get_running_loop().call_later(PEER_REPORT_WAIT, self._judge_crash, notice, likely_causes)
        elif traits(notice.reason).kind in (Kind.DEVICE, Kind.MEMBERSHIP):  # this explains a stall before it too
            self.suspects.clear([notice.launch])
        self._fail_over(notice, [stream for stream in losses if stream not in likely_causes])

    def _judge_crash(self, notice: FaultNotice, likely_causes: dict[Stream, _Loss]) -> None:
        self.load_limits.on_crash(notice, self.crash_loads[notice.launch])  # the load may explain it
        asyncio.get_running_loop().call_later(NOTICE_WINDOW, self.crash_loads.pop, notice.launch, None)  # peers have it
        why = f"its engine crashed: {notice.reason} ({notice.fault_id})"
        self.suspects.judge(notice.launch, list(likely_causes), why)
        for stream, loss in likely_causes.items():
            if (error := self.suspects.error_of(stream)) and loss.has_source:
                stream.drop_preparation()
            elif error:
                stream.feed(error)
        self._fail_over(notice, [stream for stream in likely_causes if not self.suspects.is_likely_cause(stream)])

    def _fail_over(self, notice: FaultNotice, streams: list[Stream]) -> None:
        for stream in sort_by_urgency(streams):
            stream.feed(ev.LaunchLost(notice.launch, ev.Break.FAULT, f"{notice.reason} ({notice.fault_id})"))
        self.replays.wake()
