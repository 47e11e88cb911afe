"""Failover of streams that lost their worker: their order, their deadlines, and the blame for a crash.

Streams that find no worker are woken when one may be free. A crash counts once against each of its streams, whether the
broken connection or the notice comes first. The rules are in `domain.routing.replay_budget` and
`domain.request.poison`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import structlog

from infctl.domain.causes import is_unexplained, traits
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import is_movable
from infctl.domain.request.poison import has_just_started
from infctl.domain.routing.replay_budget import MIN_SAMPLE_TOKENS, BestRate, in_time, urgency
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.scheduler.load_limits import LoadLimits
from infctl_daemon.gateway.scheduler.suspects import Suspects
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
NOTICE_WAIT = 1.0  # seconds that a possible cause of a crash waits for the fault notice
PEER_REPORT_WAIT = 0.5  # seconds that a likely cause waits for other gateways' reports of the same exit
REPORT_SECONDS = 5.0  # for which a crash stays in our record; peers read it within one
NOTICE_WINDOW = 5.0  # seconds within which a notice explains a broken connection
STALL_NOTICE_WINDOW = 30.0  # or a stall: SGLang dies 4 s after a segfault, and later if it dumps core


def _urgency_of(stream: Stream) -> tuple[int, int]:
    return urgency(stream.caller.options.priority, stream.job.sampling.max_new - stream.state.committed)


class _Break(NamedTuple):
    """A stream has lost an engine, and a notice may yet explain that. One that `is_held` waits for it.

    One that `has_source` has only lost the target of a move, and goes on where it is.
    """

    expires_at: float
    is_starting: bool
    is_held: bool = False
    has_source: bool = False


def _count_generated(stream: Stream) -> int:
    return stream.state.committed - stream.attempt.base if stream.attempt else 0


class ReplayQueue:
    """`crash_loads` tells other gateways how many streams this one had on the launches that have just crashed."""

    def __init__(self, context: GatewayContext, suspects: Suspects, load_limits: LoadLimits) -> None:
        self._context = context
        self.suspects = suspects
        self._load_limits = load_limits
        self.crash_loads: dict[str, int] = {}
        self._breaks: WeakKeyDictionary[Stream, dict[str, _Break]] = WeakKeyDictionary()  # and by launch
        self._prefill_rates: dict[str, BestRate] = {}
        self._waiting: dict[str, tuple[Stream, Epoch]] = {}
        self._is_wake_scheduled = False

    # losing a worker
    def in_order(self, streams: Iterable[Stream]) -> list[Stream]:
        return sorted(streams, key=_urgency_of)

    def on_failure(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """Fail over after a broken connection. A stream that could be blamed, or would end, waits for the notice."""
        if event.kind is Break.REFUSED and not event.spends:  # the engine never saw it
            stream.feed(event)
            return
        is_starting = has_just_started(_count_generated(stream))
        could_be_blamed = is_starting or stream in self.suspects.crashes
        is_held = could_be_blamed or not (is_movable(stream.state) or stream.state.restartable)
        self._note_break(stream, event.launch, _Break(self._context.now() + NOTICE_WINDOW, is_starting, is_held))
        if is_held:
            asyncio.get_running_loop().call_later(NOTICE_WAIT, self._on_notice_timeout, stream, event)
        else:
            stream.feed(event)

    def on_leaving_stall(self, stream: Stream, launch: str) -> None:
        """A crash looks like a stall at first, and still counts against the streams that leave meanwhile."""
        if generated := _count_generated(stream):  # one without a token leaves early only if it came during the stall
            expires_at = self._context.now() + STALL_NOTICE_WINDOW
            self._note_break(stream, launch, _Break(expires_at, has_just_started(generated)))

    def on_target_lost(self, stream: Stream, launch: str) -> None:
        self._note_break(stream, launch, _Break(self._context.now() + NOTICE_WINDOW, is_starting=True, has_source=True))

    def _note_break(self, stream: Stream, launch: str, broken: _Break) -> None:
        self._breaks.setdefault(stream, {})[launch] = broken

    def _on_notice_timeout(self, stream: Stream, event: ev.AttemptBroken) -> None:
        if (broken := self._breaks[stream].get(event.launch)) is not None:
            self._breaks[stream][event.launch] = broken._replace(is_held=False)
            stream.feed(event)

    def on_launch_ended(self, notice: FaultNotice, running: Sequence[Stream]) -> None:
        """Fail over the streams of an ended launch, except those that must not go on after its crash."""
        launch = notice.launch
        now = self._context.now()
        breaks = {stream: lost.pop(launch) for stream, lost in self._breaks.items() if launch in lost}
        if not traits(notice.reason).planned:  # the held streams were counted when their connections broke
            held = (stream for stream, broken in breaks.items() if broken.is_held)
            self._context.metrics.count(BROKEN, Break.FAULT, by=len(set(running).difference(held)))
        streams = {stream: _Break(now, has_just_started(_count_generated(stream))) for stream in running}
        for stream, broken in breaks.items():
            if broken.is_held or (now < broken.expires_at and not stream.ended.is_set()):
                streams.setdefault(stream, broken)
        if not is_unexplained(notice.reason, notice.precedence):
            self._fail_over(notice, streams)
            return
        for stream, broken in streams.items():
            self.suspects.add_crash(stream, launch, notice.group, is_starting=broken.is_starting)
            if broken.has_source:
                stream.drop_preparation()
        likely_causes = {stream: broken for stream, broken in streams.items() if stream in self.suspects.likely_causes}
        self.crash_loads[launch] = len(streams)
        self.suspects.table.publish_soon()
        loop = asyncio.get_running_loop()
        loop.call_later(REPORT_SECONDS, self.crash_loads.pop, launch, None)
        loop.call_later(PEER_REPORT_WAIT, self._judge_crash, notice, len(streams), likely_causes)
        self._fail_over(notice, [stream for stream in streams if stream not in likely_causes])

    def _judge_crash(self, notice: FaultNotice, own_load: int, likely_causes: dict[Stream, _Break]) -> None:
        self._load_limits.on_crash(notice, own_load)  # the load may explain it
        why = f"its engine crashed: {notice.reason} ({notice.fault_id})"
        self.suspects.judge(notice.launch, list(likely_causes), why)
        for stream, broken in likely_causes.items():
            if (error := self.suspects.likely_causes.get(stream)) is None or broken.has_source:
                continue
            if error.is_proven:
                self._context.counters["poison"] += 1
                log.error("stream.poison", stream=stream.id, why=why)
            stream.feed(error)
        self._fail_over(notice, [stream for stream in likely_causes if stream not in self.suspects.likely_causes])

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

    def stats(self) -> dict[str, Any]:
        return {"waiting": len(self._waiting), **self.suspects.stats()}
