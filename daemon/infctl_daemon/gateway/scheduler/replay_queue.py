"""Failover of streams that lost their worker: their order, their deadlines, and the blame for a crash.

Streams that find no worker are woken when one may be free. A stream on an engine that exits for no known reason gets
one mark, whether the broken connection or the notice comes first. The rules are in `domain.routing.replay_budget` and
`domain.request.poison`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import structlog

from infctl.domain.causes import traits
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import is_movable
from infctl.domain.request.poison import MARKS_FOR_ISOLATION, UNMARKED, Run, Suspect
from infctl.domain.routing.peer_load import ALONE, PeerLoad
from infctl.domain.routing.replay_budget import MIN_SAMPLE_TOKENS, BestRate, in_time, urgency
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.scheduler.trials import Trials
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
NOTICE_WAIT = 1.0  # seconds that a marked stream waits for the fault notice
PEER_REPORT_WAIT = 0.5  # seconds that it waits for other gateways' reports of the same exit
TRIAL_CHECK_INTERVAL = 0.05  # about one decode step, since an engine idles meanwhile
NOTICE_WINDOW = 5.0  # seconds within which a notice explains a broken connection
MAX_LAUNCHES = 256  # launches whose broken connections are tracked
NOT_REPLAYED = "the only replica crashed as this request began, and this caller has recently sent one that crashes it"


def _urgency_of(stream: Stream) -> tuple[int, int]:
    return urgency(stream.caller.options.priority, stream.job.sampling.max_new - stream.state.committed)


class _Break(NamedTuple):
    at: float
    generated: int


def _count_generated(stream: Stream) -> int:
    return stream.state.committed - stream.attempt.base if stream.attempt else 0


def _describe_loss(notice: FaultNotice, *, spends: bool) -> ev.LaunchLost:
    return ev.LaunchLost(notice.launch, Break.FAULT, f"{notice.reason} ({notice.fault_id})", spends=spends)


class ReplayQueue:
    """`on_crash` gets each unexplained exit, and how many streams all gateways had on that engine."""

    def __init__(
        self,
        context: GatewayContext,
        registry: StreamRegistry,
        records: RecordPublisher,
        trials: Trials,
        on_crash: Callable[[FaultNotice, int], None],
    ) -> None:
        self._context = context
        self._registry = registry
        self._records = records
        self.trials = trials
        self._on_crash = on_crash
        self._peers = ALONE
        self._breaks: dict[str, dict[str, _Break]] = {}  # by launch and stream, the oldest first
        self._awaiting_notice: dict[str, list[tuple[Stream, ev.AttemptBroken]]] = {}
        self._prefill_rates: dict[str, BestRate] = {}
        self._waiting: dict[str, tuple[Stream, Epoch]] = {}
        self._is_wake_scheduled = False
        self._is_trial_check_scheduled = False

    # losing a worker
    def in_order(self, streams: Iterable[Stream]) -> list[Stream]:
        return sorted(streams, key=_urgency_of)

    def on_failure(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """Fail over after a broken connection.

        A stream first waits briefly for the fault notice if it has marks, or if it would end before it could get one.
        """
        launch = event.launch
        now = self._context.now()
        state = stream.state
        if event.kind is Break.REFUSED and not event.spends:  # the engine never saw it
            stream.feed(event)
            return
        if launch not in self._breaks and len(self._breaks) >= MAX_LAUNCHES:
            del self._breaks[next(iter(self._breaks))]
        breaks = self._breaks.setdefault(launch, {})
        while breaks and now - breaks[oldest := next(iter(breaks))].at >= NOTICE_WINDOW:
            del breaks[oldest]  # a live worker may keep breaking connections
        breaks.pop(stream.id, None)
        breaks[stream.id] = _Break(now, _count_generated(stream))
        if stream not in self.trials.suspects and (is_movable(state) or state.restartable):
            stream.feed(event)
            return
        if launch not in self._awaiting_notice:
            self._awaiting_notice[launch] = []
            asyncio.get_running_loop().call_later(NOTICE_WAIT, self._on_notice_timeout, launch)
        self._awaiting_notice[launch].append((stream, event))

    def _on_notice_timeout(self, launch: str) -> None:
        for stream, event in self._awaiting_notice.pop(launch, ()):
            stream.feed(event)

    def on_launch_ended(self, notice: FaultNotice, running: Iterable[Stream]) -> None:
        """Fail over the streams of an ended launch, except one that is shown to have crashed it."""
        launch = notice.launch
        held = {stream for stream, _ in self._awaiting_notice.pop(launch, ())}
        on_launch = held.union(running)
        if not traits(notice.reason).planned:  # the held streams were counted when their connections broke
            self._context.metrics.count(BROKEN, Break.FAULT, by=len(on_launch - held))
        now = self._context.now()
        streams = self._registry.streams
        generated = {stream: _count_generated(stream) for stream in on_launch}
        for stream_id, broken in self._breaks.pop(launch, {}).items():
            if stream_id in streams and now - broken.at < NOTICE_WINDOW:
                generated[streams[stream_id]] = broken.generated
        runs = self.trials.on_launch_ended(notice, generated)
        if not traits(notice.reason).unexplained:
            for stream in self.in_order(on_launch):
                stream.feed(_describe_loss(notice, spends=True))
        elif self._peers.gateways <= 1:
            self._judge_crash(notice, runs, runs)
        else:  # marked streams wait for the peers to report what they had on that launch
            marked = {stream for stream, run in runs.items() if run.suspect.marks}
            self._fail_over(notice, runs, runs.keys() - marked)
            asyncio.get_running_loop().call_later(PEER_REPORT_WAIT, self._judge_crash, notice, runs, marked)
        self.wake()

    def _count_load(self, launch: str, runs: Mapping[Stream, Run]) -> int:
        return len(runs) + self._peers.load.get(launch, 0)

    def _judge_crash(self, notice: FaultNotice, runs: Mapping[Stream, Run], streams: Iterable[Stream]) -> None:
        self._on_crash(notice, self._count_load(notice.launch, runs))  # first, so that the replays obey a new limit
        self._fail_over(notice, runs, streams)
        self.wake()

    def _fail_over(self, notice: FaultNotice, runs: Mapping[Stream, Run], streams: Iterable[Stream]) -> None:
        """Mark `streams` for an unexplained exit, and fail over those that have not left yet."""
        launch = notice.launch
        load = self._count_load(launch, runs)
        on_trial = sum(run.is_on_trial for run in runs.values()) + len(self._peers.trials.get(launch, ()))
        verdicts = {
            stream: self.trials.judge(stream, runs[stream], notice.group, launch, load=load, on_trial=on_trial)
            for stream in self.in_order(streams)
        }
        for stream, is_poison in verdicts.items():
            if stream.id not in self._registry.streams:  # its client gave up meanwhile, and may send it again
                self.trials.closed(stream)
            elif is_poison:
                self._condemn(stream, notice)
            elif runs[stream].is_likely_cause(on_trial) and self.trials.is_over_budget(stream):
                stream.feed(ev.Condemned(f"{NOT_REPLAYED}: {notice.reason} ({notice.fault_id})", is_proven=False))
            elif launch in (stream.state.launch, stream.state.prefill):
                run = runs[stream]
                # marks bound the crashes of trials, unless they stop growing or lead to no stricter trial
                is_unbounded = run.is_on_trial and (run.is_likely_victim or run.suspect.marks >= MARKS_FOR_ISOLATION)
                spends = not on_trial or is_unbounded
                stream.feed(_describe_loss(notice, spends=spends))
            else:
                self._records.state_changed(stream)  # its next gateway must know its marks

    def _condemn(self, stream: Stream, notice: FaultNotice) -> None:
        why = f"{notice.reason} ({notice.fault_id})"
        self._context.counters["poison"] += 1
        log.error("stream.poison", stream=stream.id, ends=len(self.trials.suspects[stream].launches), why=why)
        stream.feed(ev.Condemned(f"several engines exited on this request, the last one running nothing else: {why}"))

    # starting a replay
    def find_blocker(self, stream: Stream, epoch: Epoch) -> ev.NoWorker | None:
        """Return why the attempt must not be sent now, if anything."""
        pause = self.trials.find_delay(stream)
        if pause:
            self.add_waiting(stream, epoch)
            asyncio.get_running_loop().call_later(pause, self.wake)
            return ev.NoWorker(
                epoch, ErrorType.UNAVAILABLE, "waiting for other gateways to test their suspect requests"
            )
        return None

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

    def start_trial(self, stream: Stream, launches: Iterable[str]) -> None:
        """Put a suspect on trial on the launches that get its context."""
        self.trials.start(stream, launches)
        self._schedule_trial_check()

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

    # trials
    def _schedule_trial_check(self) -> None:
        if self.trials.running and not self._is_trial_check_scheduled:
            self._is_trial_check_scheduled = True
            asyncio.get_running_loop().call_later(TRIAL_CHECK_INTERVAL, self._check_trials)

    def _check_trials(self) -> None:
        self._is_trial_check_scheduled = False
        for launch in list(self.trials.running):
            held = {stream for stream, _ in self._awaiting_notice.get(launch, ())}
            if self.trials.check(launch, held):
                self.wake()
        self._schedule_trial_check()

    # exchange with other gateways
    def update_peers(self, peer_load: PeerLoad) -> None:
        """Apply the peers' reports, and wake waiting streams if a trial has ended."""
        freed = self._peers.trials.keys() - peer_load.trials.keys()
        self._peers = peer_load
        if freed:
            self.wake()

    def get_crash_marks(self, stream: Stream) -> tuple[int, int]:
        """Return its marks and its output on the last engine that exited under it, for a takeover."""
        suspect = self.trials.suspects.get(stream, UNMARKED)
        return suspect.marks, suspect.tokens

    def take_over(self, stream: Stream, marks: int, tokens: int) -> None:
        """Restore what `get_crash_marks` returned on the previous gateway."""
        if marks > 0:
            self.trials.mark(stream, Suspect(marks, tokens))

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": len(self._waiting),
            "suspects": self.trials.count_untried(),
            "trials": {launch: len(on_trial) for launch, on_trial in self.trials.running.items()},
        }
