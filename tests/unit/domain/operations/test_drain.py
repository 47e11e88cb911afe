"""Single transitions of the drain state machine. Interleavings are tested in tests/property."""

from dataclasses import replace

import pytest

from infctl.domain.operations import drain_events as ev
from infctl.domain.operations.disruption import Rule, judge
from infctl.domain.operations.drain import Drain, DrainSchedule, Result, Stage, step
from infctl.domain.operations.drain_progress import progress
from infctl.domain.operations.intents import Begin, Expire, Leave, Resume
from infctl.domain.operations.intents import judge as judge_intent

SCHEDULE = DrainSchedule.of(900.0)
NEW = Drain("a", 0.0, SCHEDULE)


def run(drain: Drain, *events: ev.DrainEvent, now: float = 1.0) -> tuple[Drain, list[ev.DrainEffect]]:
    all_effects: list[ev.DrainEffect] = []
    for event in events:
        drain, effects = step(drain, event, now)
        all_effects += effects
    return drain, all_effects


def kinds(effects: list[ev.DrainEffect]) -> list[str]:
    return [type(e).__name__ for e in effects if not isinstance(e, ev.SetTimer)]


BEGUN = (ev.Began("a-1", True), ev.Permitted(), ev.Withdrawn(7))


def test_schedule_is_ordered_for_any_deadline() -> None:
    assert DrainSchedule.of(900.0) == DrainSchedule(120.0, 870.0, 900.0)
    for deadline in (0.1, 1.0, 20.0, 61.0, 130.0, 86400.0):
        schedule = DrainSchedule.of(deadline)
        assert 0 < schedule.hand_over < schedule.stop < schedule.kill == deadline


def test_drain_stage_order() -> None:
    drain, effects = run(NEW, *BEGUN)
    assert kinds(effects) == ["HoldGroup", "AskPermission", "Withdraw", "CountEngine"]
    assert drain.stage is Stage.SEEING
    drain, effects = run(drain, ev.GatewaysTold((ev.GatewayLoad("g1", 7, 1), ev.GatewayLoad("g2", 6))))
    assert drain.stage is Stage.SEEING and progress(drain).waits_for == "gateways to stop routing: g2"
    drain, effects = run(drain, ev.GatewaysTold((ev.GatewayLoad("g1", 8, 1, 30, 0.5), ev.GatewayLoad("g2", 7))))
    assert drain.stage is Stage.FINISHING
    report = progress(drain)
    assert (report.waits_for, report.streams, report.tokens, report.next, report.next_at) == (
        "streams of g1",
        1,
        30,
        "SIGTERM",
        870.0,
    )
    drain, effects = run(drain, ev.EngineCounted(0, (1.0,)), ev.EngineCounted(0, (2.0,)))
    assert kinds(effects) == [], "a gateway still has a stream"
    drain, effects = run(drain, ev.GatewaysTold((ev.GatewayLoad("g1", 9), ev.GatewayLoad("g2", 9))))
    drain, effects = run(drain, ev.EngineCounted(0, (3.0,)), ev.EngineCounted(0, (3.0,)))
    assert kinds(effects) == [], "the same count read twice is one count"
    drain, effects = run(drain, ev.EngineCounted(0, (4.0,)), now=10.0)
    assert effects == [ev.StopLaunch("a-1", 30.0)]
    drain, effects = run(drain, ev.LaunchEnded("drained: planned"))
    assert kinds(effects) == ["GiveBackPermission", "Finish"]
    assert (drain.result, drain.why, drain.cut) == (Result.DRAINED, "", 0)


def test_request_resets_idle_count() -> None:
    drain, _ = run(NEW, *BEGUN, ev.GatewaysTold(()))
    drain, effects = run(drain, ev.EngineCounted(0, (1.0,)), ev.EngineCounted(1, (2.0,)), ev.EngineCounted(0, (3.0,)))
    assert "StopLaunch" not in kinds(effects)
    drain, effects = run(drain, ev.EngineCounted(None), ev.EngineCounted(0, (4.0,)))
    assert "StopLaunch" not in kinds(effects), "no answer is no count"
    assert kinds(run(drain, ev.EngineCounted(0, (5.0,)))[1]) == ["StopLaunch"]


def test_every_rank_must_have_written_both_counts() -> None:
    drain, _ = run(NEW, *BEGUN, ev.GatewaysTold(()), ev.EngineCounted(0, (1.0, 1.0)))
    assert kinds(run(drain, ev.EngineCounted(0, (2.0, 1.0)))[1]) == []
    assert kinds(run(drain, ev.EngineCounted(0, (2.0, 2.0)))[1]) == ["StopLaunch"]


@pytest.mark.parametrize("prefix", [BEGUN, (*BEGUN, ev.GatewaysTold((ev.GatewayLoad("g", 9, 3),)))])
def test_stop_timer_stops_launch_within_deadline(
    prefix: tuple[ev.DrainEvent, ...],
) -> None:
    drain, _ = run(NEW, *prefix)
    drain, effects = run(drain, ev.TimerFired("stop"), now=880.0)
    assert effects == [ev.StopLaunch("a-1", 20.0)]
    assert drain.cut == (3 if len(prefix) == 4 else 0)


def test_failed_withdrawal_rolls_back() -> None:
    drain, _ = run(NEW, *BEGUN[:2], ev.StoreFailed("Withdraw"))
    drain, effects = run(drain, ev.TimerFired("stop"), now=870.0)
    assert kinds(effects) == ["Return"]
    drain, effects = run(drain, ev.Withdrawn(7), ev.Returned(), now=871.0)
    assert kinds(effects) == ["GiveBackPermission", "Finish"]
    assert drain.result is Result.FAILED and "withdrawn" in drain.why


def test_blocked_drain_fails_without_changes() -> None:
    drain, effects = run(NEW, BEGUN[0], ev.Blocked(Rule.MIN_READY, "pool/p needs 2 ready, 1 would be left"))
    assert progress(drain).waits_for == "MinReady: pool/p needs 2 ready, 1 would be left"
    assert kinds(run(drain, ev.RulesChanged())[1]) == ["AskPermission"]
    drain, effects = run(drain, ev.TimerFired("stop"), now=870.0)
    assert kinds(effects) == ["Finish"]
    assert (drain.result, drain.why) == (Result.FAILED, "MinReady: pool/p needs 2 ready, 1 would be left")
    # an answer that comes later is given back
    assert kinds(run(drain, ev.Permitted())[1]) == ["GiveBackPermission"]


def test_undrain_works_until_stop() -> None:
    drain, effects = run(NEW, *BEGUN, ev.UndrainAsked("amy"))
    assert kinds(effects)[-1] == "Return"
    assert kinds(run(drain, ev.TimerFired("stop"), now=870.0)[1]) == [], "nothing is stopped on the way back"
    drain, effects = run(drain, ev.StoreFailed("Return"), ev.TimerFired("Return"), ev.Returned())
    assert kinds(effects) == ["Return", "GiveBackPermission", "Finish"]
    assert (drain.result, drain.why) == (Result.UNDRAINED, "by amy")
    stopping, _ = run(NEW, *BEGUN, ev.TimerFired("stop"), now=870.0)
    assert run(stopping, ev.UndrainAsked("amy")) == (stopping, [])


def test_drain_of_group_that_does_not_serve() -> None:
    assert kinds(run(NEW, ev.Began("a-1", False))[1]) == ["HoldGroup", "StopLaunch"]
    drain, effects = run(NEW, ev.Began("", False))
    assert kinds(effects) == ["HoldGroup", "Finish"] and drain.result is Result.DRAINED
    ending, effects = run(NEW, ev.Began("a-1", False, ending=True))
    assert kinds(effects) == ["HoldGroup"]
    assert run(ending, ev.LaunchEnded("crash"))[0].result is Result.DRAINED


def test_exit_during_drain_is_reported() -> None:
    drain, _ = run(NEW, *BEGUN, ev.GatewaysTold((ev.GatewayLoad("g", 9, 3),)), ev.LaunchEnded("process-exited: rank 1"))
    assert (drain.result, drain.cut) == (Result.DRAINED, 3)
    assert drain.why == "its launch exited during the drain: process-exited: rank 1"


def test_restart_keeps_permission_until_ready() -> None:
    drain, effects = run(replace(NEW, restart=True), *BEGUN, ev.TimerFired("stop"), now=870.0)
    drain, effects = run(drain, ev.LaunchEnded(""))
    assert kinds(effects) == ["Relaunch"]
    assert run(drain, ev.GroupReady("a-1"))[0] == drain, "the old launch is not a new one"
    assert run(drain, ev.GroupFailed("no weights"))[0].result is Result.FAILED
    drain, effects = run(drain, ev.GroupReady("a-2"))
    assert kinds(effects) == ["GiveBackPermission", "Finish"] and drain.result is Result.RESTARTED


def test_immediate_restart_needs_no_permission() -> None:
    _, effects = run(replace(NEW, restart=True, at_once=True), ev.Began("a-1", True))
    assert effects == [ev.HoldGroup(), ev.StopLaunch("a-1", 0.0)]


@pytest.mark.parametrize(
    ("ready", "disrupted", "below", "rule"),
    [
        ({"a", "b"}, set(), False, None),
        ({"a"}, set(), False, Rule.MIN_READY),
        ({"a"}, set(), True, None),
        ({"b"}, {"b"}, False, None),
        ({"a", "b", "c"}, {"b"}, False, Rule.BUDGET),
        ({"a", "b", "c"}, {"b"}, True, Rule.BUDGET),
        ({"a", "b", "c"}, {"a"}, False, None),
    ],
)
def test_a_pool_keeps_its_minimum_and_its_budget(
    ready: set[str], disrupted: set[str], below: bool, rule: Rule | None
) -> None:
    block = judge("a", pool="p", min_ready=1, budget=1, ready=ready, disrupted=disrupted, below_min=below)
    assert (block.rule if block else None) == rule


def test_disrupted_groups_count_as_gone() -> None:
    block = judge("a", pool="p", min_ready=1, budget=5, ready={"a", "b"}, disrupted={"b"})
    assert block is not None and block.rule is Rule.MIN_READY


DAY = 86_400_000.0


@pytest.mark.parametrize(
    ("facts", "kind"),
    [
        ({}, Begin),
        ({"now_ms": 2 * DAY}, Expire),
        ({"current": 4}, Expire),
        ({"state": "running", "now_ms": 500.0, "deadline_ms": 900.0, "current": 4}, Resume),
        ({"state": "running", "now_ms": 901.0, "deadline_ms": 900.0}, Expire),
        ({"state": "done", "now_ms": 2 * DAY}, Leave),
        ({"state": "expired"}, Leave),
    ],
)
def test_an_intent_is_begun_resumed_left_or_expired(facts: dict[str, object], kind: type) -> None:
    base = {"generation": 3, "current": 3, "not_after_ms": 1000.0, "now_ms": 10.0}
    assert type(judge_intent(**{**base, **facts})) is kind  # type: ignore[arg-type]


def test_hand_over_happens_once_after_withdrawal() -> None:
    drain, effects = run(NEW, *BEGUN, ev.TimerFired("hand-over"))
    assert kinds(effects)[-1] == "HandOver"
    assert kinds(run(drain, ev.TimerFired("hand-over"))[1]) == []
    assert kinds(run(drain, ev.TimerFired("HandOver"))[1]) == ["HandOver"], "the store did not answer: once more"

    early, effects = run(NEW, ev.Began("a-1", True), ev.TimerFired("hand-over"))
    assert "HandOver" not in kinds(effects), "new requests would follow the ones that leave"
    early, effects = run(early, ev.Permitted(), ev.Withdrawn(7))
    assert kinds(effects) == ["Withdraw", "CountEngine", "HandOver"]
    assert kinds(run(early, ev.TimerFired("hand-over"))[1]) == []
    back, _ = run(drain, ev.UndrainAsked("amy"))
    assert kinds(run(back, ev.TimerFired("hand-over"), ev.TimerFired("HandOver"))[1]) == []
