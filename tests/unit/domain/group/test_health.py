"""The health state machine: which evidence stops routing to a launch, and which ends it."""

from dataclasses import replace
from typing import get_args

import pytest

from infctl.domain.causes import Cause
from infctl.domain.group import health_events as ev
from infctl.domain.group.health import Health, HealthPolicy, begin, findings, kill_deadline, policy_of, step, suspicion
from infctl.domain.group.health_events import HealthEffect, HealthEvent, Layer, Reason
from infctl.domain.model import Limits

POLICY = HealthPolicy(room=4)


class Monitor:
    """A launch from its first poll on; `verdicts` are the doubts, trusts and ends in order."""

    def __init__(self, policy: HealthPolicy = POLICY) -> None:
        self.health: Health = begin("a-1", policy)
        self.now = 0.0
        self.stamp = 0.0
        self.verdicts: list[HealthEffect] = []
        self.last: tuple[HealthEffect, ...] = ()
        self.feed(ev.Began())
        self.polls(2)

    def feed(self, *events: HealthEvent) -> None:
        for event in events:
            self.health, self.last = step(self.health, event, self.now)
            self.verdicts += [e for e in self.last if isinstance(e, ev.Doubt | ev.Trust | ev.End)]

    def polls(self, count: int, *, moves: bool = True, **other: object) -> None:
        for _ in range(count):
            self.now += 1.0
            self.stamp += 1.0 if moves else 0.0
            self.feed(ev.Polled((self.stamp,), **other))  # type: ignore[arg-type]

    def canary(self, agreed: int = 8) -> None:
        self.feed(ev.Due(Layer.CANARY), ev.CanaryAnswered(agreed, 8, "" if agreed == 8 else "answered otherwise"))

    def asks(self, layer: Layer) -> bool:
        return any(isinstance(e, ev.Ask) and e.layer is layer for e in self.last)

    @property
    def reasons(self) -> list[str]:
        return [str(e.reason) if isinstance(e, ev.Doubt) else type(e).__name__ for e in self.verdicts]


def test_healthy_launch_gets_no_verdict() -> None:
    monitor = Monitor()
    for _ in range(20):
        monitor.polls(15, running=3)
        monitor.canary()
        monitor.feed(ev.Due(Layer.MODEL), ev.ModelSeen())
    assert monitor.verdicts == []
    assert all(f.holds for f in findings(monitor.health, monitor.now))


# several hosts
def test_lost_host_alone_only_stops_routing() -> None:
    monitor = Monitor()
    monitor.feed(ev.HostsSeen(("b",)))
    assert monitor.asks(Layer.CANARY)
    for _ in range(50):
        monitor.feed(ev.CanaryAnswered(8, 8))
        monitor.polls(5, running=3)
    assert monitor.reasons == ["HostLost"]
    monitor.feed(ev.HostsSeen(()))
    assert monitor.reasons == ["HostLost", "Trust"]


def test_lost_host_and_stall_end_launch() -> None:
    monitor = Monitor()
    monitor.feed(ev.HostsSeen(("b",)))
    monitor.polls(1, moves=False, running=2)
    assert not monitor.health.over
    monitor.polls(1, moves=False, running=2)
    end = monitor.verdicts[-1]
    assert isinstance(end, ev.End) and end.cause is Cause.HANG and "rank key of b" in end.evidence


def test_a_lost_host_and_silent_canaries_end_an_idle_launch() -> None:
    monitor = Monitor()
    monitor.feed(ev.HostsSeen(("b",)), ev.CanarySilent("no answer within 4 s"))
    assert not monitor.health.over
    monitor.polls(1)
    monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    end = monitor.verdicts[-1]
    assert isinstance(end, ev.End) and end.cause is Cause.HOST_LOST and "canary" in end.evidence


def test_lost_host_ends_nothing_during_hold() -> None:
    monitor = Monitor()
    monitor.polls(1, hold=True)
    monitor.feed(ev.HostsSeen(("b",)), ev.CanarySilent("late"), ev.Due(Layer.CANARY), ev.CanarySilent("late"))
    assert monitor.verdicts == []


# busy or stuck
def test_stall_ends_launch_only_at_hang_deadline() -> None:
    """A gateway's suspicion and a silent canary are the same observation as the stalled heartbeat."""
    monitor = Monitor()
    began = monitor.now
    monitor.polls(2, moves=False, running=2)
    assert monitor.reasons == ["SchedulerStandsStill"]
    monitor.feed(ev.Suspected((ev.Suspicion("g1", "frozen"),)))
    for _ in range(297):
        monitor.polls(1, moves=False)
        monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    assert monitor.reasons == ["SchedulerStandsStill"] and kill_deadline(monitor.health, monitor.now) == began + 300
    monitor.polls(1, moves=False)
    end = monitor.verdicts[-1]
    assert isinstance(end, ev.End) and end.cause is Cause.HANG
    assert "no engine progress for 300.0 s" in end.evidence and "hang deadline of 300 s" in end.evidence


def test_a_stalled_engine_gets_one_canary_that_waits() -> None:
    monitor = Monitor()
    monitor.polls(2, moves=False)
    monitor.feed(ev.Due(Layer.CANARY))
    assert ev.Ask(Layer.CANARY, POLICY.hang) in monitor.last


@pytest.mark.parametrize("hold", [False, True])
def test_stopped_rank_ends_launch_after_ten_seconds(hold: bool) -> None:
    monitor = Monitor()
    monitor.polls(10, moves=False, hold=hold, stopped=(("TP1", 70),))
    assert not monitor.health.over and kill_deadline(monitor.health, monitor.now) == monitor.now + 1
    monitor.polls(1, moves=False, hold=hold, stopped=(("TP1", 70),))
    end = monitor.verdicts[-1]
    assert isinstance(end, ev.End) and end.cause is Cause.HANG and "stopped by a signal for 10 s: TP1" in end.evidence


def test_a_rank_that_runs_between_its_stops_is_not_ended() -> None:
    monitor = Monitor()
    for ticks in range(60):
        monitor.polls(1, stopped=(("TP1", ticks),))
    assert monitor.verdicts == []


def test_a_canary_is_no_verdict_while_the_engine_works() -> None:
    monitor = Monitor()
    for chunk in range(1, 400):
        monitor.polls(1, work=512.0 * chunk)
        monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    assert monitor.verdicts == []


def test_canary_timeout_during_prefill_is_no_failure() -> None:
    monitor = Monitor()
    monitor.polls(5, moves=False, running=1)
    monitor.feed(ev.CanarySilent("no answer within 4 s"))
    monitor.polls(1)
    assert monitor.reasons == ["SchedulerStandsStill", "Trust"]
    assert kill_deadline(monitor.health, monitor.now) is None


def test_canary_answers_postpone_hang_deadline() -> None:
    """The heartbeat stands still and every canary is right: whatever it is, it serves."""
    monitor = Monitor()
    for _ in range(400):
        monitor.polls(1, moves=False)
        monitor.feed(ev.CanaryAnswered(8, 8))
    assert monitor.reasons == ["SchedulerStandsStill"]


@pytest.mark.parametrize("recovers", [True, False])
def test_silent_canaries_of_an_idle_scheduler_are_a_stall(recovers: bool) -> None:
    monitor = Monitor()
    for _ in range(59):
        monitor.polls(5)
        monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    assert monitor.reasons == ["CanarySilent"]
    if recovers:
        monitor.canary()
    monitor.polls(10)
    assert monitor.reasons == ["CanarySilent", "Trust" if recovers else "End"]


def test_one_silent_canary_is_not_enough() -> None:
    monitor = Monitor()
    monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    assert monitor.verdicts == []


def test_gateway_suspicion_only_triggers_checks() -> None:
    monitor = Monitor()
    monitor.polls(1)
    monitor.feed(ev.Suspected((ev.Suspicion("g1", "silence"),)))
    assert monitor.asks(Layer.CANARY)
    monitor.polls(10)
    assert monitor.verdicts == []


def test_failed_polls_count_as_stall() -> None:
    monitor = Monitor()
    for _ in range(2):
        monitor.now += 1.0
        monitor.feed(ev.Polled(None, why="/v1/loads: no answer within 0.5 s"))
    monitor.feed(ev.CanarySilent("no answer"))
    monitor.now += 1.0
    monitor.feed(ev.Polled(None, why="/v1/loads: no answer within 0.5 s"))
    assert monitor.reasons == ["SchedulerStandsStill"]
    live = next(f for f in findings(monitor.health, monitor.now) if f.type == "Live")
    assert live.holds is False and live.reason == Reason.LOOP_SILENT


# overload
def test_a_shed_canary_is_no_verdict_in_either_direction() -> None:
    monitor = Monitor()
    for _ in range(50):
        monitor.polls(1, running=4, waiting=4)
        monitor.feed(ev.Due(Layer.CANARY), ev.CanaryShed())
    assert monitor.verdicts == []
    monitor.canary(agreed=0)
    for _ in range(50):
        monitor.feed(ev.Due(Layer.CANARY), ev.CanaryShed())
    assert monitor.reasons == ["WrongAnswer"], "being full clears nothing"


@pytest.mark.parametrize(("running", "waiting"), [(2, 1), (4, 0), (4, 9)])
def test_a_canary_that_waits_behind_other_requests_is_no_verdict(running: int, waiting: int) -> None:
    monitor = Monitor()
    for _ in range(50):
        monitor.polls(4, running=running, waiting=waiting)
        monitor.feed(ev.Due(Layer.CANARY), ev.CanarySilent("no answer within 4 s"))
    assert monitor.verdicts == []


def test_the_canary_itself_does_not_make_the_engine_full() -> None:
    monitor = Monitor()
    for _ in range(3):
        monitor.feed(ev.Due(Layer.CANARY))
        monitor.polls(4, running=4, waiting=1)
        monitor.feed(ev.CanarySilent("no answer within 4 s"))
    assert monitor.verdicts == [], "four others fill it"
    lone = Monitor()
    for _ in range(3):
        lone.feed(ev.Due(Layer.CANARY))
        lone.polls(4, running=0, waiting=1)
        lone.feed(ev.CanarySilent("no answer within 4 s"))
    assert lone.reasons == ["CanarySilent"], "alone in the queue and never taken"


def test_canary_timeout_under_kv_pressure_is_no_verdict() -> None:
    for running, expected in ((2, []), (0, ["CanarySilent"])):
        monitor = Monitor()
        for _ in range(3):
            monitor.feed(ev.Due(Layer.CANARY))
            monitor.polls(4, running=running, waiting=1, cramped=True)
            monitor.feed(ev.CanarySilent("no answer within 4 s"))
        assert monitor.reasons == expected


# wrong answers
def test_wrong_answer_stops_routing_and_is_rechecked() -> None:
    monitor = Monitor()
    monitor.canary(agreed=3)
    assert monitor.reasons == ["WrongAnswer"]
    waits = [e for e in monitor.last if isinstance(e, ev.Wait)]
    assert waits == [ev.Wait(Layer.CANARY, POLICY.process.interval)]


def test_a_second_wrong_answer_ends_the_launch() -> None:
    monitor = Monitor()
    monitor.canary(agreed=0)
    monitor.canary(agreed=0)
    end = monitor.verdicts[-1]
    assert isinstance(end, ev.End) and end.cause is Cause.CANARY_FAILED
    assert "answered otherwise" in end.evidence


def test_intermittent_wrong_answers_end_launch() -> None:
    monitor = Monitor()
    monitor.canary(agreed=0)
    monitor.canary()
    assert monitor.reasons == ["WrongAnswer"]
    monitor.canary(agreed=0)
    assert isinstance(monitor.verdicts[-1], ev.End)


def test_two_right_answers_clear_a_wrong_one() -> None:
    monitor = Monitor()
    for _ in range(10):
        monitor.canary(agreed=0)
        monitor.canary()
        monitor.canary()
    assert monitor.reasons == ["WrongAnswer", "Trust"] * 10


def test_partial_match_on_busy_inexact_engine_is_no_verdict() -> None:
    """Kernels whose sums depend on the batch may break a near tie; nonsense is wrong from the first token on."""
    monitor = Monitor()
    monitor.polls(1, running=3)
    monitor.canary(agreed=5)
    assert monitor.verdicts == []
    monitor.canary(agreed=0)
    assert monitor.reasons == ["WrongAnswer"]
    exact = Monitor(replace(POLICY, exact=True))
    exact.polls(1, running=3)
    exact.canary(agreed=5)
    assert exact.reasons == ["WrongAnswer"]


# what the engine says of itself
@pytest.mark.parametrize("problem", [Reason.NOT_READY, Reason.WRONG_WEIGHTS, Reason.RANKS_MISSING])
def test_model_problem_only_stops_routing(problem: Reason) -> None:
    monitor = Monitor()
    for _ in range(50):
        monitor.feed(ev.Due(Layer.MODEL), ev.ModelSeen(problem, "so it says"))
        monitor.polls(3)
    assert monitor.reasons == [problem]
    monitor.polls(3, moves=False)
    assert not monitor.health.over, "it is no proof of a hang"


def test_one_bad_answer_about_the_model_is_not_enough() -> None:
    monitor = Monitor()
    monitor.feed(ev.Due(Layer.MODEL), ev.ModelSeen(Reason.NOT_READY, "503"))
    assert monitor.verdicts == []


# holding
def test_hold_prevents_withdrawal_and_kill() -> None:
    monitor = Monitor()
    monitor.polls(1, moves=False)
    for _ in range(30):
        monitor.polls(1, moves=False, hold=True)
        monitor.feed(ev.CanarySilent("no answer"))
        monitor.canary(agreed=0)
    assert monitor.verdicts == []
    ready = findings(monitor.health, monitor.now)[-1]
    assert (ready.type, ready.holds, ready.reason) == ("Ready", True, Reason.HELD)


def test_hold_restores_withdrawn_launch() -> None:
    monitor = Monitor()
    monitor.polls(2, moves=False)
    monitor.polls(1, moves=False, hold=True)
    assert monitor.reasons == ["SchedulerStandsStill", "Trust"]


@pytest.mark.parametrize(("stamps", "ended"), [((2.0,), True), (None, False)])
def test_hold_suspends_hang_deadline_for_failed_polls(stamps, ended) -> None:
    monitor = Monitor()
    for _ in range(400):
        monitor.now += 1.0
        monitor.feed(ev.Polled(stamps, hold=True))
    assert monitor.health.over is ended


def test_holding_does_not_ask_faster_than_the_interval() -> None:
    monitor = Monitor()
    monitor.polls(2, moves=False, hold=True)
    monitor.feed(ev.CanarySilent("no answer"))
    monitor.polls(5, moves=False, hold=True)
    assert [e.delay for e in monitor.last if isinstance(e, ev.Wait) and e.layer is Layer.PROCESS] == [1.0]


# asking
def test_one_check_per_layer_in_flight() -> None:
    monitor = Monitor()
    monitor.feed(ev.Due(Layer.CANARY))
    assert monitor.asks(Layer.CANARY)
    monitor.feed(ev.Due(Layer.CANARY), ev.Suspected((ev.Suspicion("g1", "reset"),)))
    assert not monitor.asks(Layer.CANARY)


def test_interval_jitter() -> None:
    delays = set()
    for name in ("a-1", "a-2", "b-1", "c-9"):
        health, effects = step(begin(name, POLICY), ev.Began(), 0.0)
        delays |= {e.delay for e in effects if isinstance(e, ev.Wait) and e.layer is Layer.CANARY}
        assert [e for e in effects if isinstance(e, ev.Ask)] == [ev.Ask(Layer.PROCESS, 0.5)]
        assert health.process.asking
    assert len(delays) == 4
    assert all(13.5 <= delay <= 16.5 for delay in delays)


def test_the_policy_follows_the_timers_of_the_cluster() -> None:
    policy = policy_of(Limits(loads_poll=0.4, stall=1.2, probe=0.3), exact=True, room=7, hang=30.0, stopped=20.0)
    assert (policy.process.interval, policy.process.timeout) == (0.4, 0.3)
    assert (policy.canary.timeout, policy.stall, policy.exact, policy.room) == (2.4, 1.2, True, 7)
    assert policy_of(Limits(), exact=False, room=1, hang=300.0, stopped=10.0) == HealthPolicy(), (
        "the defaults are those of the cluster"
    )


def test_ended_launch_ignores_events() -> None:
    monitor = Monitor()
    monitor.canary(agreed=0)
    monitor.canary(agreed=0)
    for event in (
        ev.Due(Layer.CANARY),
        ev.Polled(None),
        ev.CanaryAnswered(0, 8),
        ev.Suspected((ev.Suspicion("g", "x"),)),
    ):
        before = monitor.health
        monitor.feed(event)
        assert monitor.health == before and monitor.last == ()


def test_all_event_types_are_covered() -> None:
    """A new kind of event needs a decision; this list makes that noticed."""
    assert {k.__name__ for k in get_args(HealthEvent)} == {
        "Began", "Due", "Polled", "ModelSeen", "CanaryAnswered", "CanaryShed", "CanarySilent", "Suspected", "Unasked",
        "HostsSeen",
    }  # fmt: skip


def test_most_severe_reason_wins() -> None:
    monitor = Monitor()
    monitor.feed(ev.ModelSeen(Reason.NOT_READY, "503"), ev.ModelSeen(Reason.NOT_READY, "503"))
    monitor.canary(agreed=0)
    doubt = suspicion(monitor.health, monitor.now)
    assert doubt is not None and doubt[0] is Reason.WRONG
