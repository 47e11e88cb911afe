"""Failover of streams that lost their worker: their order, their deadlines, and the blame for a crash.

Streams that find no worker are woken when one may be free. A crash counts once against each of its streams, whether the
broken connection or the notice comes first. The rules are in `domain.routing.replay_budget` and
`domain.request.poison`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import structlog

from infctl.domain.causes import is_unexplained, traits
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import is_movable
from infctl.domain.request.poison import has_just_started
from infctl.domain.routing.peer_load import ALONE, PeerLoad
from infctl.domain.routing.replay_budget import MIN_SAMPLE_TOKENS, BestRate, in_time, urgency
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.scheduler.suspects import Suspects
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
NOTICE_WAIT = 1.0  # seconds that a possible cause of a crash waits for the fault notice
PEER_REPORT_WAIT = 0.5  # seconds that a likely cause waits for other gateways' reports of the same exit
REPORT_SECONDS = 5.0  # for which a crash stays in our record; peers read it within one
NOTICE_WINDOW = 5.0  # seconds within which a notice explains a broken connection
STALL_NOTICE_WINDOW = 30.0  # or a stall: SGLang dies 4 s after a segfault, and later if it dumps core
MAX_LAUNCHES = 256  # launches whose broken connections are tracked


def _urgency_of(stream: Stream) -> tuple[int, int]:
    return urgency(stream.caller.options.priority, stream.job.sampling.max_new - stream.state.committed)


class _Break(NamedTuple):
    expires_at: float
    generated: int


def _count_generated(stream: Stream) -> int:
    return stream.state.committed - stream.attempt.base if stream.attempt else 0


class ReplayQueue:
    """`on_crash` gets each unexplained exit, and how many streams all gateways had on that engine."""

    def __init__(
        self,
        context: GatewayContext,
        registry: StreamRegistry,
        suspects: Suspects,
        on_crash: Callable[[FaultNotice, int], None],
    ) -> None:
        self._context = context
        self._registry = registry
        self.suspects = suspects
        self._on_crash = on_crash
        self._peers = ALONE
        self._breaks: dict[str, dict[str, _Break]] = {}  # by launch and stream, the oldest first
        self._awaiting_notice: dict[str, list[tuple[Stream, ev.AttemptBroken]]] = {}
        self._prefill_rates: dict[str, BestRate] = {}
        self._waiting: dict[str, tuple[Stream, Epoch]] = {}
        self._is_wake_scheduled = False
        self._crash_loads: dict[str, int] = {}  # by launch

    # losing a worker
    def in_order(self, streams: Iterable[Stream]) -> list[Stream]:
        return sorted(streams, key=_urgency_of)

    def on_failure(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """Fail over after a broken connection.

        A stream first waits briefly for the fault notice if it could be blamed, or would end before it got one.
        """
        launch = event.launch
        state = stream.state
        if event.kind is Break.REFUSED and not event.spends:  # the engine never saw it
            stream.feed(event)
            return
        self._note_break(stream, launch, NOTICE_WINDOW)
        could_be_blamed = has_just_started(_count_generated(stream)) or stream in self.suspects.evidence
        if not could_be_blamed and (is_movable(state) or state.restartable):
            stream.feed(event)
            return
        if launch not in self._awaiting_notice:
            self._awaiting_notice[launch] = []
            asyncio.get_running_loop().call_later(NOTICE_WAIT, self._on_notice_timeout, launch)
        self._awaiting_notice[launch].append((stream, event))

    def on_leaving_stall(self, stream: Stream, launch: str) -> None:
        """A crash looks like a stall at first, and still counts against the streams that leave meanwhile."""
        if _count_generated(stream):  # one without a token leaves early only if it came after the stall began
            self._note_break(stream, launch, STALL_NOTICE_WINDOW)

    def _note_break(self, stream: Stream, launch: str, seconds: float) -> None:
        now = self._context.now()
        if launch not in self._breaks and len(self._breaks) >= MAX_LAUNCHES:
            del self._breaks[next(iter(self._breaks))]
        breaks = self._breaks.setdefault(launch, {})
        while breaks and now >= breaks[oldest := next(iter(breaks))].expires_at:
            del breaks[oldest]  # a live worker may keep breaking connections
        breaks.pop(stream.id, None)
        breaks[stream.id] = _Break(now + seconds, _count_generated(stream))

    def _on_notice_timeout(self, launch: str) -> None:
        for stream, event in self._awaiting_notice.pop(launch, ()):
            stream.feed(event)

    def on_launch_ended(self, notice: FaultNotice, running: Iterable[Stream]) -> None:
        """Fail over the streams of an ended launch, except those that must not go on after its crash."""
        launch = notice.launch
        held = [stream for stream, _ in self._awaiting_notice.pop(launch, ())]
        generated = {stream: _count_generated(stream) for stream in (*held, *running)}
        if not traits(notice.reason).planned:  # the held streams were counted when their connections broke
            self._context.metrics.count(BROKEN, Break.FAULT, by=len(generated.keys() - held))
        breaks = self._breaks.pop(launch, {})
        if not is_unexplained(notice.reason, notice.precedence):
            self._fail_over(notice, generated)
            return
        now = self._context.now()
        streams = self._registry.streams
        for stream_id, broken in breaks.items():
            if (stream := streams.get(stream_id)) is not None and now < broken.expires_at:
                generated[stream] = max(broken.generated, generated.get(stream, 0))
        likely_causes = self.suspects.on_crash(launch, notice.group, generated)
        load = self._crash_loads[launch] = len(generated)
        loop = asyncio.get_running_loop()
        loop.call_later(REPORT_SECONDS, self._crash_loads.pop, launch, None)
        self.suspects.table.publish_soon()
        if self._peers.gateways <= 1:
            self._judge_crash(notice, load, likely_causes)
        else:
            loop.call_later(PEER_REPORT_WAIT, self._judge_crash, notice, load, likely_causes)
        self._fail_over(notice, [stream for stream in generated if stream not in likely_causes])

    def _judge_crash(self, notice: FaultNotice, own_load: int, likely_causes: Iterable[Stream]) -> None:
        why = f"its engine crashed: {notice.reason} ({notice.fault_id})"
        self._on_crash(notice, own_load + self._peers.load.get(notice.launch, 0))  # the load may explain it
        errors = {stream: self.suspects.judge(stream, why) for stream in likely_causes}
        for stream, error in errors.items():
            if error is not None:
                stream.feed(error)
        self._fail_over(notice, [stream for stream, error in errors.items() if error is None])

    def _fail_over(self, notice: FaultNotice, streams: Iterable[Stream]) -> None:
        for stream in self.in_order(streams):
            if notice.launch in (stream.state.launch, stream.state.prefill):
                stream.feed(ev.LaunchLost(notice.launch, Break.FAULT, f"{notice.reason} ({notice.fault_id})"))
        self.wake()

    # starting a replay
    def check_deadline(self, stream: Stream, epoch: Epoch, tokens: int, engine_rate: float) -> ev.NoWorker | None:
        """Return the error if `tokens` cannot be prefilled before the deadline, going by the best recent rate."""
        state = stream.state
        now = self._context.now()
        rate = self._prefill_rates.get(stream.job.request.model, BestRate()).trusted(now)
        if not rate or tokens < MIN_SAMPLE_TOKENS or in_time(tokens, max(rate, engine_rate), state.deadline - now):
            return None
        why = f"{tokens} tokens cannot be prefilled before its deadline ({state.deadline_setting})"
        return ev.NoWorker(epoch, ErrorType.DEADLINE, why)

    def add_waiting(self, stream: Stream, epoch: Epoch) -> None:
        """Queue a stream that found no worker, to be woken before its retry timer if capacity frees up."""
        self._waiting[stream.id] = (stream, epoch)

    def remove_waiting(self, stream: Stream) -> None:
        """Record that the stream has ended, has found a worker, or waits only for a slot."""
        self._waiting.pop(stream.id, None)

    def first_token(self, stream: Stream) -> None:
        """Update the model's prefill rate."""
        model = stream.job.request.model
        now = self._context.now()
        tokens = stream.job.prompt_tokens + (stream.attempt.base if stream.attempt else 0)
        rate = self._prefill_rates.get(model, BestRate())
        self._prefill_rates[model] = rate.measured(tokens, now - stream.seconds_since_dispatch(), now)

    def wake(self) -> None:
        """Retry the waiting streams, most urgent first, at most once per loop iteration."""
        if self._waiting and not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            asyncio.get_running_loop().call_soon(self._retry_waiting)

    def _retry_waiting(self) -> None:
        self._is_wake_scheduled = False
        waiting = self._waiting
        self._waiting = {}
        for stream in self.in_order(stream for stream, *_ in waiting.values()):
            _, epoch = waiting[stream.id]
            if stream.state.epoch == epoch and stream.state.waiting:
                stream.feed(ev.TimerFired("retry", epoch))

    # exchange with other gateways
    def update_peers(self, peer_load: PeerLoad) -> None:
        self._peers = peer_load

    def report_crash_loads(self) -> dict[str, int]:
        """Return how many streams this gateway had on the launches that have just crashed."""
        return dict(self._crash_loads)

    def stats(self) -> dict[str, Any]:
        return {"waiting": len(self._waiting), **self.suspects.stats()}
