"""The health state machine withdraws only suspect launches and kills only wrong or long-stalled ones.

The model has an engine with transient faults, gateways that report suspicions, other groups that fail, and probes with
arbitrary delay. The checks use the probe results that the machine received, not the machine's own fields.
"""

from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant

from infctl.domain.causes import Cause
from infctl.domain.group import health as machine
from infctl.domain.group import health_events as ev
from infctl.domain.group.health import HealthPolicy
from infctl.domain.group.health_events import Layer, Reason
from tests.property.weighted import WeightedModel, action

pytestmark = pytest.mark.timeout(300)  # a bound on hangs, not on the speed of the machine


SUSPICIONS = [ev.Suspicion(gateway, "silence", at) for gateway in ("g1", "g2") for at in ("10:00", "10:01")]


@dataclass
class Engine:
    frozen: bool = False  # the scheduler
    blocked: bool = False  # the HTTP loop
    mute: bool = False  # the detokenizer
    wrong: int = 0  # so many tokens are right before it goes wrong, 0 for none wrong at all
    full: bool = False
    unready: bool = False


class HealthModel(WeightedModel):
    def __init__(self) -> None:
        super().__init__()
        self.now = self.last_event_at = 10.0
        self.stamp = 0.0
        self.engine = Engine()
        self.hold = False
        self.in_flight: dict[Layer, float] = {}
        self.waits: dict[Layer, float] = {}
        self.doubted: Reason | None = None
        self.end: ev.End | None = None
        # what the answers said
        self.moved_at = self.now
        self.unmoved = 0
        self.answered_at = self.now
        self.wrongs = 0

    @initialize(exact=st.booleans(), room=st.integers(1, 4))
    def it_begins(self, exact: bool, room: int) -> None:
        self.policy = HealthPolicy(exact=exact, room=room, hang=40.0)
        self.health = machine.begin("a-1", self.policy)
        self.feed(ev.Began())

    def feed(self, event: ev.HealthEvent) -> None:
        before = self.health
        self.last_event_at = self.now
        self.health, effects = machine.step(before, event, self.now)
        assert not (before.over and effects), "speaks after the end"
        for effect in effects:
            match effect:
                case ev.Ask(layer, timeout):
                    assert layer not in self.in_flight, f"{layer} is asked twice at once"
                    assert timeout in (self.policy.of(layer).timeout, self.policy.hang)
                    self.in_flight[layer] = self.now
                    self.waits.pop(layer, None)
                case ev.Wait(layer, delay):
                    assert 0.0 <= delay <= self.policy.of(layer).interval * (1.0 + self.policy.of(layer).jitter / 2)
                    self.waits[layer] = self.now + delay
                case ev.Doubt(reason):
                    assert not self.hold_reported, "withdraws while it holds"
                    self.doubted = reason
                case ev.Trust():
                    self.doubted = None
                case ev.End():
                    self.check_end(event, effect)

    hold_reported = False

    def check_end(self, event: ev.HealthEvent, end: ev.End) -> None:
        assert self.end is None, "ends twice"
        self.end = end
        if end.cause is Cause.CANARY_FAILED:
            assert self.wrongs >= 2 and not self.hold_reported
            return
        assert end.cause is Cause.HANG
        assert isinstance(event, ev.Polled), "the heartbeat has the last word"
        stalled = self.unmoved >= 2 and self.now - self.moved_at >= self.policy.hang
        assert stalled or self.now - self.answered_at >= self.policy.hang, "ended before the hang deadline"

    @invariant()
    def every_layer_is_asked_or_waits(self) -> None:
        if self.end is None and hasattr(self, "health"):
            for layer in Layer:
                assert (layer in self.in_flight) != (layer in self.waits), f"{layer} is forgotten"

    @invariant()
    def routing_matches_conditions(self) -> None:
        if self.end is None and hasattr(self, "health"):
            # two looks in a row may find a stamp still before the stall time is over: what time alone adds is said at
            # the next event
            ready = machine.findings(self.health, self.last_event_at)[-1]
            doubt = machine.suspicion(self.health, self.last_event_at)
            if ready.holds:
                assert self.doubted is None
            else:
                assert doubt is not None and self.doubted is doubt[0]

    # the world goes on
    @action(30, lambda self: self.waits and not self.end)
    def the_next_question_falls_due(self) -> None:
        layer = min(self.waits, key=lambda name: self.waits[name])
        self.now = max(self.now, self.waits.pop(layer))
        self.feed(ev.Due(layer))

    @action(40, lambda self: self.in_flight and not self.end, pick=st.integers(0, 2), late=st.booleans())
    def an_answer_comes(self, pick: int, late: bool) -> None:
        layer = sorted(self.in_flight)[pick % len(self.in_flight)]
        self.answer(layer, late)

    def answer(self, layer: Layer, late: bool = False) -> None:
        engine = self.engine
        timeout = self.policy.of(layer).timeout
        at = self.in_flight.pop(layer)
        if layer is Layer.PROCESS:
            self.poll(at + timeout if engine.blocked else at)
        elif layer is Layer.MODEL:
            bad = engine.unready or engine.blocked
            self.feed(ev.ModelSeen(Reason.NOT_READY, "no") if bad else ev.ModelSeen())
        elif engine.full and not engine.frozen:
            self.feed(ev.CanaryShed())
        elif engine.frozen or engine.blocked or engine.mute:
            self.now = max(self.now, at + timeout)
            self.feed(ev.CanarySilent("no answer"))
        elif engine.wrong or late:
            agreed = max(0, engine.wrong - 1) if engine.wrong else 8
            self.wrongs += agreed < 8
            self.answered_at = self.now
            self.feed(ev.CanaryAnswered(agreed, 8, "answered otherwise"))
        else:
            self.answered_at = self.now
            self.feed(ev.CanaryAnswered(8, 8))

    def poll(self, now: float) -> None:
        self.now = max(self.now, now)
        self.hold_reported = self.hold
        engine = self.engine
        if engine.blocked or engine.frozen:
            self.unmoved += 1
        else:
            self.stamp += 1.0
            self.unmoved = 0
            self.moved_at = self.now
        running = self.policy.room if engine.full else 0
        if engine.blocked:
            self.feed(ev.Polled(None, why="no answer", hold=self.hold))
        else:
            self.feed(ev.Polled((self.stamp,), running=running, hold=self.hold))

    @action(2, lambda self: not self.end, fault=st.sampled_from(["frozen", "blocked", "mute", "full", "unready"]))
    def something_breaks(self, fault: str) -> None:
        setattr(self.engine, fault, True)

    @action(1, lambda self: not self.end, right=st.integers(1, 8))
    def its_tokens_go_wrong(self, right: int) -> None:
        self.engine.wrong = right

    @action(2)
    def it_heals(self) -> None:
        self.engine = Engine()

    @action(1, lambda self: not self.end, by=st.lists(st.sampled_from(SUSPICIONS), max_size=2, unique=True))
    def gateways_report(self, by: list[ev.Suspicion]) -> None:
        self.feed(ev.Suspected(tuple(by)))

    @action(1)
    def other_groups_go_bad_or_well(self) -> None:
        self.hold = not self.hold

    @action(2, lambda self: not self.end, layer=st.sampled_from(Layer))
    def it_could_not_be_asked(self, layer: Layer) -> None:
        if self.in_flight.pop(layer, None) is not None:
            self.feed(ev.Unasked(layer))

    @action(2, seconds=st.sampled_from([0.1, 1.0, 30.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        for _ in range(4000):
            if self.end or self.now >= until:
                return
            if self.in_flight:
                self.answer(min(self.in_flight, key=lambda name: self.in_flight[name]))
            else:
                self.the_next_question_falls_due()
        raise AssertionError("time stands still")

    def teardown(self) -> None:
        """Whatever happened: a launch that is well is trusted again, and one that then freezes is found in time."""
        if self.end or not hasattr(self, "health"):
            return
        self.engine = Engine()
        self.hold = False
        self.gateways_report([])
        self.run(60.0)
        if self.end:  # the deadline had passed before the first canary could show that it healed
            return
        assert self.doubted is None
        assert all(f.holds for f in machine.findings(self.health, self.now))
        self.engine = Engine(frozen=True)
        self.run(self.policy.hang + 10.0)
        assert self.end is not None and self.end.cause is Cause.HANG


HealthModel.TestCase.settings = settings(stateful_step_count=60)


class TestHealthMachine(HealthModel.TestCase):  # type: ignore[misc, name-defined]
    def runTest(self) -> None:
        super().runTest()
        HealthModel.assert_coverage()
