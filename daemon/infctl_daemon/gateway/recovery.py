"""Streams on their way from a worker that was lost: in which order they go, how many at once, and who goes alone.

Kept true: what fits into the budget goes in the same breath as the fault was seen; a stream that was aboard of an
engine when that ended for no known reason is blamed once for it, whichever was seen first, the broken connection or the
notice; who waits here is called as soon as there may be room. What is decided is in `domain.recovery` and
`domain.poison`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import structlog

from infctl.domain import request_events as ev
from infctl.domain.causes import traits
from infctl.domain.company import ALONE, Company
from infctl.domain.ids import Epoch
from infctl.domain.poison import TRIED, Blame, blame, may_board, proven, turn
from infctl.domain.recovery import Wave, at_once, begins, budget, faster, fits, in_time, urgency
from infctl.domain.request import RETRY_MOST
from infctl.domain.request_events import Break, ErrorType
from infctl.store.records import FaultNotice

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream

log = structlog.get_logger()
VERDICT = 1.0  # seconds: so long a stream that is marked waits for the word why its engine is gone
WORD = 0.5  # so long it waits for what other gateways say of the same end
JUDGE_EVERY = 0.05
JUST_NOW = 5.0  # seconds between a broken connection and the notice of its reason
REMEMBERED = 256  # launches that streams left by themselves


class Recovery:
    """`marks` and `_said` (tokens of the run that ended the engine) are kept for live streams only."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.marks: dict[str, int] = {}
        self.on_trial: Callable[[], None] = lambda: None
        self._company = ALONE
        self._tried: dict[str, tuple[float, list[int]]] = {}
        self._said: dict[str, int] = {}
        self._trials: dict[str, set[str]] = {}
        self._left: dict[str, dict[str, float]] = {}
        self._held: dict[str, list[tuple[Stream, ev.AttemptBroken]]] = {}
        self._flights: dict[str, tuple[str, int, float, bool]] = {}  # model, tokens, since when, a replay
        self._in_flight: dict[str, int] = defaultdict(int)
        self._replays: dict[str, int] = defaultdict(int)
        self._budgets: dict[str, tuple[float, int, int]] = {}
        self._waves: dict[str, Wave] = defaultdict(Wave)
        self._held_at: dict[str, float] = {}  # by model: when a replay last had to wait for others
        self._speeds: dict[str, float] = {}
        self._waiting: dict[str, tuple[Stream, Epoch, int]] = {}  # with its cost where it was held for the budget
        self._looks = False
        self._judges = False

    # a worker is lost
    def in_order(self, streams: Iterable[Stream]) -> list[Stream]:
        return sorted(
            streams, key=lambda s: urgency(s.caller.wishes.priority, s.job.sampling.max_new - s.state.committed)
        )

    def broke(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """A connection ended. The stream moves on now; one that is marked when it is known why, or nobody says it."""
        launch, now = event.launch, self._core.now()
        if launch not in self._left and len(self._left) >= REMEMBERED:
            del self._left[next(iter(self._left))]
        left = self._left.setdefault(launch, {})
        while left and now - left[first := next(iter(left))] >= JUST_NOW:
            del left[first]  # a worker that lives on may break connections for ever
        left.pop(stream.id, None)
        left[stream.id] = now
        if stream.id not in self.marks:
            stream.feed(event)
            return
        if launch not in self._held:
            self._held[launch] = []
            asyncio.get_running_loop().call_later(VERDICT, self._no_verdict, launch)
        self._held[launch].append((stream, event))

    def _no_verdict(self, launch: str) -> None:
        for stream, event in self._held.pop(launch, ()):
            stream.feed(event)

    def ended(self, notice: FaultNotice, aboard: Iterable[Stream]) -> None:
        """A launch is over: whoever was on it goes on elsewhere, but for one that ended it alone."""
        launch, why = notice.launch, f"{notice.reason} ({notice.fault_id})"
        here = [*aboard, *(stream for stream, _ in self._held.pop(launch, ()))]
        now, streams = self._core.now(), self._core.streams
        gone = {sid for sid, at in self._left.pop(launch, {}).items() if sid in streams and now - at < JUST_NOW}
        on_trial = self._trials.pop(launch, set())
        for stream in here:
            self._said[stream.id] = stream.state.committed - (stream.attempt.base if stream.attempt else 0)
        if on_trial:
            self._tried[launch] = now, [self.marks.get(sid, 0) for sid in on_trial]
        suspects = gone | {s.id for s in here}
        marked = {sid for sid in suspects if sid in self.marks}
        if not marked or self._company.gateways <= 1 or not traits(notice.reason).unexplained:
            self._sentence(notice, why, here, suspects, on_trial & suspects)
            return
        # who is marked waits for the others' word on whom they had on trial there; for the rest it hardly matters
        self._sentence(notice, why, [s for s in here if s.id not in marked], suspects - marked, (), len(on_trial))
        rest = [s for s in here if s.id in marked]
        loop = asyncio.get_running_loop()
        loop.call_later(WORD, self._sentence, notice, why, rest, marked, on_trial & marked)

    def _sentence(
        self,
        notice: FaultNotice,
        why: str,
        here: Sequence[Stream],
        suspects: Iterable[str],
        on_trial: Iterable[str],
        others: int = 0,
    ) -> None:
        """Blame for an end that nobody can explain, and a new worker for each stream that was `here` to the last."""
        launch, before = notice.launch, self.marks
        told = Blame(before)
        if unexplained := traits(notice.reason).unexplained:
            told = blame(before, suspects, on_trial, others + len(self._company.trials.get(launch, ())))
            self.marks = {sid: count for sid, count in told.marks.items() if sid in self._core.streams}
            for sid in set(suspects) - {s.id for s in here}:
                if self.marks.get(sid, 0) > before.get(sid, 0):
                    self._core.tell.record(self._core.streams[sid])  # it went on before the reason was known
        for stream in self.in_order(here):
            if stream.id == told.guilty:
                self._condemn(stream, why)
                continue
            blamed = self.marks.get(stream.id, 0) > before.get(stream.id, 0)
            stream.feed(ev.LaunchLost(launch, Break.FAULT, why, spends=blamed or not unexplained))
        self.look()

    def _condemn(self, stream: Stream, why: str) -> None:
        ends = self.marks[stream.id]
        self._core.counters["poison"] += 1
        log.error("stream.poison", stream=stream.id, ends=ends, why=why)
        stream.feed(ev.Condemned(f"{ends} engines ended while they ran it, the last one when it was alone: {why}"))

    # a replay wants to go
    def hindrance(self, stream: Stream, epoch: Epoch, cost: int, *, recovering: bool) -> ev.NoWorker | None:
        """Why the attempt must not be sent now; `cost` in tokens to be prefilled."""
        model = stream.job.asked.model
        if not in_time(cost, self._speeds.get(model, 0.0), stream.state.deadline - self._core.now()):
            return ev.NoWorker(epoch, ErrorType.DEADLINE, f"{cost} tokens cannot be prefilled before its deadline")
        if self.marks.get(stream.id, 0) >= TRIED and (
            pause := turn(time.time(), self._company.number, self._company.gateways)
        ):
            self.waits(stream, epoch)
            asyncio.get_running_loop().call_later(pause, self.look)
            return ev.NoWorker(epoch, ErrorType.UNAVAILABLE, "other gateways look for what ends engines, too")
        state = stream.state
        # after some seconds no launch is excluded any more, but it still lost its worker
        lost = recovering and (state.excluded or state.retries)
        # who waits for others must still find a worker: half of its search is for that
        early = self._core.now() - state.searching_since < state.patience / 2
        if lost and early and not self._has_room(model, cost):
            self._core.counters["recoveries_held"] += 1
            self.waits(stream, epoch, cost)
            return ev.NoWorker(epoch, ErrorType.UNAVAILABLE, "others that lost their worker are prefilled first")
        return None

    def barred(self, stream: Stream) -> Iterable[str]:
        """Launches on which others are on trial that it must not be mistaken for."""
        mine, elsewhere = self.marks.get(stream.id, 0), self._company.trials
        if mine < TRIED or not (self._trials or elsewhere):
            return ()
        suspects = sum(count >= TRIED for count in self.marks.values())
        return [
            launch
            for launch in {**self._trials, **elsewhere}
            if not may_board(mine, [*self._marks_on(launch), *elsewhere.get(launch, ())], suspects)
        ]

    def _marks_on(self, launch: str) -> list[int]:
        return [self.marks.get(sid, 0) for sid in self._trials.get(launch, ())]

    def waits(self, stream: Stream, epoch: Epoch, cost: int = 0) -> None:
        """It found no worker: it is called as soon as that may have changed, before its own timer."""
        self._waiting[stream.id] = (stream, epoch, cost)

    def sent(self, stream: Stream, launch: str, cost: int, *, recovering: bool, prefill: str = "") -> None:
        model = stream.job.asked.model
        self._waiting.pop(stream.id, None)
        self._flights[stream.id] = (model, cost, self._core.now(), recovering)
        if recovering:
            self._in_flight[model] += cost
            self._replays[model] += 1
            self._waves[model].sent(stream.id)
        if self.marks.get(stream.id, 0) >= TRIED:
            for one in filter(None, (launch, prefill)):
                self._trials.setdefault(one, set()).add(stream.id)
            self.on_trial()
            self._judge_soon()

    # what becomes of it
    def spoke(self, stream: Stream) -> None:
        """Its first token on this worker is here."""
        if (flight := self._flights.get(stream.id)) is not None:
            model, cost, since, _ = flight
            self._speeds[model] = faster(self._speeds.get(model, 0.0), cost, self._core.now() - since)
            self.landed(stream)

    def landed(self, stream: Stream) -> None:
        """Nothing of it is being prefilled any more."""
        if (flight := self._flights.pop(stream.id, None)) is not None and flight[3]:
            self._in_flight[flight[0]] -= flight[1]
            self._replays[flight[0]] -= 1
            self._waves[flight[0]].landed(stream.id)
            if self._waiting:
                self.look()

    def forget(self, stream: Stream) -> None:
        self._waiting.pop(stream.id, None)
        self.marks.pop(stream.id, None)
        self._said.pop(stream.id, None)
        for tried in self._trials.values():
            tried.discard(stream.id)

    def look(self) -> None:
        """There may be room: those who wait are called, the most urgent first, once in a turn of the loop."""
        if self._waiting and not self._looks:
            self._looks = True
            asyncio.get_running_loop().call_soon(self._call)

    def _call(self) -> None:
        self._looks = False
        waiting, self._waiting = self._waiting, {}
        for stream in self.in_order(stream for stream, *_ in waiting.values()):
            _, epoch, cost = waiting[stream.id]
            if stream.state.epoch != epoch or not stream.state.waiting:
                continue
            if cost and not self._has_room(stream.job.asked.model, cost):
                self._waiting[stream.id] = waiting[stream.id]  # nor have those behind it: asking them all is dear
                continue
            stream.feed(ev.TimerFired("retry", epoch))

    def _has_room(self, model: str, cost: int) -> bool:
        """Looked at anew each second: what the largest group carries, or did when it was lost."""
        now = self._core.now()
        at, allowed, most = self._budgets.get(model, (-math.inf, 0, 0))
        if now - at > 1.0:
            of_pool = self._core.fleet.recovery_tokens(model)
            fresh = budget(self._core.largest_load(model), of_pool)
            # what a lost group held counts until the last of its streams is back: it shrinks while they leave
            goes_on = self._in_flight[model] or now - self._held_at.get(model, -math.inf) <= RETRY_MOST
            allowed = max(allowed, fresh) if goes_on and not of_pool else fresh
            most = at_once(sum(endpoint.model == model for endpoint in self._core.fleet.endpoints()))
            self._budgets[model] = (now, allowed, most)
        in_flight = self._in_flight[model]
        room = fits(cost, in_flight, allowed) and begins(cost, in_flight, self._replays[model], most)
        if self._waves[model].admits(now, room=room):
            return True
        self._held_at[model] = now
        return False

    # trials
    def _judge_soon(self) -> None:
        if self._trials and not self._judges:
            self._judges = True
            asyncio.get_running_loop().call_later(JUDGE_EVERY, self._judge)

    def _judge(self) -> None:
        """Who has said more than before its engine ended, or is there no longer, is on trial no more."""
        self._judges = False
        streams, over = self._core.streams, False
        for launch, tried in list(self._trials.items()):
            held = {stream.id for stream, _ in self._held.get(launch, ())}  # until it is known why the engine is gone
            for sid in list(tried):
                stream = streams.get(sid)
                if (
                    stream is None
                    or stream.attempt is None
                    or (launch not in stream.attempt.launches and sid not in held)
                ):
                    tried.discard(sid)
                elif proven(stream.state.committed - stream.attempt.base, self._said.get(sid, 0)):
                    tried.discard(sid)
                    self.marks[sid] = 1
            if not tried:
                del self._trials[launch]
                over = True
                self.on_trial()
        if over:
            self.look()
        self._judge_soon()

    # what gateways tell each other
    def heard(self, company: Company) -> None:
        """Others may have come, gone, or ended a trial."""
        freed = self._company.trials.keys() - company.trials.keys()
        self._company = company
        if freed:
            self.look()

    def trials(self) -> dict[str, list[int]]:
        """The marks of those on trial, by launch; also where that ended a moment ago, for whoever has to judge it."""
        now = self._core.now()
        self._tried = {launch: tried for launch, tried in self._tried.items() if now - tried[0] < JUST_NOW}
        return {launch: marks for launch, (_, marks) in self._tried.items()} | {
            launch: self._marks_on(launch) for launch in self._trials
        }

    def held_against(self, stream: Stream) -> tuple[int, int]:
        """Its marks, and what it had said on the last engine that ended under it: another gateway needs them."""
        return self.marks.get(stream.id, 0), self._said.get(stream.id, 0)

    def take_over(self, stream: Stream, marks: int, said: int) -> None:
        """What its former gateway held against it."""
        if marks > 0:
            self.marks[stream.id], self._said[stream.id] = marks, said

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": len(self._waiting),
            "tokens_in_flight": sum(self._in_flight.values()),
            "suspects": sum(count >= TRIED for count in self.marks.values()),
            "trials": {launch: len(tried) for launch, tried in self._trials.items()},
        }
