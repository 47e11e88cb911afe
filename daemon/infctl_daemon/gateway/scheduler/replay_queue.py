"""Failover of streams that lost their worker: their order, their deadlines, and isolation of poison requests.

Streams that find no worker are woken when one may be free. A stream on an engine that exits for no known reason gets
one mark, whether the broken connection or the notice comes first. The rules are in `domain.routing.replay_budget` and
`domain.request.poison`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import structlog

from infctl.domain.causes import traits
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import Phase
from infctl.domain.request.poison import MARKS_FOR_TRIAL, Blame, blame, is_cleared, may_join, trial_delay
from infctl.domain.routing.peer_load import ALONE, PeerLoad
from infctl.domain.routing.replay_budget import MIN_SAMPLE_TOKENS, BestRate, in_time, urgency
from infctl.store.records import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
NOTICE_WAIT = 1.0  # seconds that a marked stream waits for the fault notice
PEER_REPORT_WAIT = 0.5  # seconds that it waits for other gateways' reports of the same exit
TRIAL_CHECK_INTERVAL = 0.05
NOTICE_WINDOW = 5.0  # seconds within which a notice explains a broken connection
MAX_LAUNCHES = 256  # launches whose broken connections are tracked


def _urgency_of(stream: Stream) -> tuple[int, int]:
    return urgency(stream.caller.options.priority, stream.job.sampling.max_new - stream.state.committed)


class ReplayQueue:
    """`marks` and `_tokens_at_crash` (output of the attempt whose engine exited) cover only live streams."""

    def __init__(
        self, context: GatewayContext, table: RoutingTable, registry: StreamRegistry, records: RecordPublisher
    ) -> None:
        self._context = context
        self._table = table
        self._registry = registry
        self._records = records
        self.marks: dict[str, int] = {}
        self.on_trial: Callable[[], None] = lambda: None
        self.has_one_engine: Callable[[str], bool] = lambda model: False  # and its requests may wait (ADR 23)
        self._peers = ALONE
        self._ended_trials: dict[str, tuple[float, list[int]]] = {}
        self._tokens_at_crash: dict[str, int] = {}
        self._trials: dict[str, set[str]] = {}
        self._broken_at: dict[str, dict[str, float]] = {}  # by launch and stream, the oldest first
        self._awaiting_notice: dict[str, list[tuple[Stream, ev.AttemptBroken]]] = {}
        self._prefill_rates: dict[str, BestRate] = {}
        self._waiting: dict[str, tuple[Stream, Epoch]] = {}
        self._is_wake_scheduled = False
        self._is_trial_check_scheduled = False

    # losing a worker
    def in_order(self, streams: Iterable[Stream]) -> list[Stream]:
        return sorted(streams, key=_urgency_of)

    def on_failure(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """Fail over after a broken connection. A marked stream first waits briefly for the fault notice."""
        launch = event.launch
        now = self._context.now()
        if launch not in self._broken_at and len(self._broken_at) >= MAX_LAUNCHES:
            del self._broken_at[next(iter(self._broken_at))]
        broken_at = self._broken_at.setdefault(launch, {})
        while broken_at and now - broken_at[oldest := next(iter(broken_at))] >= NOTICE_WINDOW:
            del broken_at[oldest]  # a live worker may keep breaking connections
        broken_at.pop(stream.id, None)
        broken_at[stream.id] = now
        if stream.id not in self.marks:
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
        why = f"{notice.reason} ({notice.fault_id})"
        on_launch = list(running)
        held = [stream for stream, _ in self._awaiting_notice.pop(launch, ())]
        if not traits(notice.reason).planned:  # the held streams were counted when their connections broke
            uncounted = {stream.id for stream in on_launch} - {stream.id for stream in held}
            self._context.metrics.count(BROKEN, Break.FAULT, by=len(uncounted))
        on_launch += held
        now = self._context.now()
        streams = self._registry.streams
        departed = {
            stream_id
            for stream_id, broken_at in self._broken_at.pop(launch, {}).items()
            if stream_id in streams and now - broken_at < NOTICE_WINDOW
        }
        on_trial = self._trials.pop(launch, set())
        for stream in on_launch:
            self._tokens_at_crash[stream.id] = stream.state.committed - stream.attempt.base if stream.attempt else 0
        if on_trial:
            self._ended_trials[launch] = now, [self.marks.get(stream_id, 0) for stream_id in on_trial]
        suspects = departed | {stream.id for stream in on_launch}
        marked = {stream_id for stream_id in suspects if stream_id in self.marks}
        if not marked or self._peers.gateways <= 1 or not traits(notice.reason).unexplained:
            self._fail_over(notice, why, on_launch, suspects, on_trial & suspects)
            return
        # marked streams wait for the peers to report their trials on that launch; the others need not
        unmarked_streams = [stream for stream in on_launch if stream.id not in marked]
        self._fail_over(notice, why, unmarked_streams, suspects - marked, on_trial=(), other_suspects=len(on_trial))
        marked_streams = [stream for stream in on_launch if stream.id in marked]
        loop = asyncio.get_running_loop()
        loop.call_later(PEER_REPORT_WAIT, self._fail_over, notice, why, marked_streams, marked, on_trial & marked)

    def _fail_over(
        self,
        notice: FaultNotice,
        why: str,
        on_launch: Sequence[Stream],
        suspects: Iterable[str],
        on_trial: Iterable[str],
        other_suspects: int = 0,
    ) -> None:
        """Assign blame for an unexplained exit, and fail over the streams that were still `on_launch`."""
        launch = notice.launch
        old_marks = self.marks
        verdict = Blame(old_marks)
        if unexplained := traits(notice.reason).unexplained:
            verdict = blame(old_marks, suspects, on_trial, other_suspects + len(self._peers.trials.get(launch, ())))
            self.marks = {
                stream_id: count for stream_id, count in verdict.marks.items() if stream_id in self._registry.streams
            }
            self._widen_trial(
                [stream_id for stream_id, count in self.marks.items() if count > old_marks.get(stream_id, 0)]
            )
            for stream_id in set(suspects) - {stream.id for stream in on_launch}:
                if self.marks.get(stream_id, 0) > old_marks.get(stream_id, 0):
                    self._records.state_changed(self._registry.streams[stream_id])  # it failed over before the notice
        for stream in self.in_order(on_launch):
            if stream.id == verdict.guilty:
                self._condemn(stream, why)
                continue
            blamed = self.marks.get(stream.id, 0) > old_marks.get(stream.id, 0)
            if old_marks.get(stream.id, 0) >= MARKS_FOR_TRIAL and self.has_one_engine(stream.job.request.model):
                blamed = False  # it cannot avoid the other suspects, and marks bound its trials
            stream.feed(ev.LaunchLost(launch, Break.FAULT, why, spends=blamed or not unexplained))
        self.wake()

    def _widen_trial(self, blamed: Sequence[str]) -> None:
        """On a single engine, try all streams of a crash or none. One that ran free would get the others blamed."""
        needs_trial = any(self.marks[stream_id] >= MARKS_FOR_TRIAL for stream_id in blamed)
        if needs_trial and self.has_one_engine(self._model_of(blamed[0])):
            self.marks |= {stream_id: max(MARKS_FOR_TRIAL, self.marks[stream_id]) for stream_id in blamed}

    def _model_of(self, stream_id: str) -> str:
        stream = self._registry.streams.get(stream_id)
        return stream.job.request.model if stream else ""

    def _condemn(self, stream: Stream, why: str) -> None:
        crashes = self.marks[stream.id]
        self._context.counters["poison"] += 1
        log.error("stream.poison", stream=stream.id, ends=crashes, why=why)
        stream.feed(
            ev.Condemned(
                f"{crashes} engines exited while running this request, the last one with it as the only suspect: {why}"
            )
        )

    # starting a replay
    def find_blocker(self, stream: Stream, epoch: Epoch) -> ev.NoWorker | None:
        """Return why the attempt must not be sent now, if anything."""
        is_suspect = self.marks.get(stream.id, 0) >= MARKS_FOR_TRIAL
        pause = trial_delay(time.time(), self._peers.number, self._peers.gateways) if is_suspect else 0.0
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

    def find_barred_launches(self, stream: Stream) -> Iterable[str]:
        """Return the launches where it could be confused with other suspects on trial."""
        own_marks = self.marks.get(stream.id, 0)
        peer_trials = self._peers.trials
        model = stream.job.request.model
        if (
            own_marks < MARKS_FOR_TRIAL
            and (self.marks or peer_trials)
            and self.has_one_engine(model)
            and not stream.tokens
        ):
            # if it crashed the engine, a suspect would be blamed
            has_suspects = any(
                count >= MARKS_FOR_TRIAL and self._model_of(stream_id) == model
                for stream_id, count in self.marks.items()
            )
            launches = (endpoint.launch for endpoint in self._table.endpoints() if endpoint.model == model)
            return [launch for launch in launches if has_suspects or launch in peer_trials]
        if own_marks < MARKS_FOR_TRIAL or not (self._trials or peer_trials):
            return ()
        suspects = sum(count >= MARKS_FOR_TRIAL for count in self.marks.values())
        return [
            launch
            for launch in {**self._trials, **peer_trials}
            if not may_join(own_marks, [*self._marks_on(launch), *peer_trials.get(launch, ())], suspects)
        ]

    def awaits_trial(self, stream: Stream) -> bool:
        """Return whether other suspects keep it from a worker. A new stream may also have to await our turn."""
        is_new_suspect = stream.state.phase is Phase.ADMITTED and self.marks.get(stream.id, 0) >= MARKS_FOR_TRIAL
        return is_new_suspect or any(self.find_barred_launches(stream))

    def _marks_on(self, launch: str) -> list[int]:
        return [self.marks.get(stream_id, 0) for stream_id in self._trials.get(launch, ())]

    def add_waiting(self, stream: Stream, epoch: Epoch) -> None:
        """Queue a stream that found no worker, to be woken before its retry timer if capacity frees up."""
        self._waiting[stream.id] = (stream, epoch)

    def remove_waiting(self, stream: Stream) -> None:
        """Record that the stream has found a worker, or waits only for a slot."""
        self._waiting.pop(stream.id, None)

    def start_trial(self, stream: Stream, launches: Iterable[str]) -> None:
        """Put a suspect on trial on the launches that get its context."""
        if self.marks.get(stream.id, 0) >= MARKS_FOR_TRIAL:
            for launch in launches:
                self._trials.setdefault(launch, set()).add(stream.id)
            self.on_trial()
            self._schedule_trial_check()

    def first_token(self, stream: Stream) -> None:
        """Update the model's prefill rate."""
        model = stream.job.request.model
        now = self._context.now()
        tokens = stream.job.prompt_tokens + (stream.attempt.base if stream.attempt else 0)
        rate = self._prefill_rates.get(model, BestRate())
        self._prefill_rates[model] = rate.measured(tokens, now - stream.seconds_since_dispatch(), now)

    def forget(self, stream: Stream) -> None:
        self._waiting.pop(stream.id, None)
        self.marks.pop(stream.id, None)
        self._tokens_at_crash.pop(stream.id, None)
        for on_trial in self._trials.values():
            on_trial.discard(stream.id)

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
        if self._trials and not self._is_trial_check_scheduled:
            self._is_trial_check_scheduled = True
            asyncio.get_running_loop().call_later(TRIAL_CHECK_INTERVAL, self._check_trials)

    def _check_trials(self) -> None:
        """End the trials of streams that have left, or have passed the point at which their last engine exited."""
        self._is_trial_check_scheduled = False
        streams = self._registry.streams
        has_trial_ended = False
        for launch, on_trial in list(self._trials.items()):
            held = {stream.id for stream, _ in self._awaiting_notice.get(launch, ())}  # still awaiting the fault notice
            for stream_id in list(on_trial):
                stream = streams.get(stream_id)
                if stream_id in held or (stream and stream.preparation and launch in stream.preparation.launches):
                    continue
                if stream is None or stream.attempt is None or launch not in stream.attempt.launches:
                    on_trial.discard(stream_id)
                elif is_cleared(stream.state.committed - stream.attempt.base, self._tokens_at_crash.get(stream_id, 0)):
                    on_trial.discard(stream_id)
                    self.marks[stream_id] = 1
            if not on_trial:
                del self._trials[launch]
                has_trial_ended = True
                self.on_trial()
        if has_trial_ended:
            self.wake()
        self._schedule_trial_check()

    # exchange with other gateways
    def update_peers(self, peer_load: PeerLoad) -> None:
        """Apply the peers' reports, and wake waiting streams if a trial has ended."""
        freed = self._peers.trials.keys() - peer_load.trials.keys()
        self._peers = peer_load
        if freed:
            self.wake()

    def trials(self) -> dict[str, list[int]]:
        """Return the marks of streams on trial by launch, including launches that just ended, for peers to judge."""
        now = self._context.now()
        self._ended_trials = {
            launch: trial for launch, trial in self._ended_trials.items() if now - trial[0] < NOTICE_WINDOW
        }
        ended = {launch: marks for launch, (_, marks) in self._ended_trials.items()}
        return ended | {launch: self._marks_on(launch) for launch in self._trials}

    def get_crash_marks(self, stream: Stream) -> tuple[int, int]:
        """Return its marks and its output on the last engine that exited under it, for a takeover."""
        return self.marks.get(stream.id, 0), self._tokens_at_crash.get(stream.id, 0)

    def take_over(self, stream: Stream, marks: int, tokens: int) -> None:
        """Restore what `get_crash_marks` returned on the previous gateway."""
        if marks > 0:
            self.marks[stream.id] = marks
            self._tokens_at_crash[stream.id] = tokens

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": len(self._waiting),
            "suspects": sum(count >= MARKS_FOR_TRIAL for count in self.marks.values()),
            "trials": {launch: len(on_trial) for launch, on_trial in self._trials.items()},
        }
