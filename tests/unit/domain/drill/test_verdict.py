"""Drill verdicts: each violated guarantee fails its own check and no other."""

from dataclasses import replace
from typing import Any

import pytest

from infctl.domain.drill.model import Act, Expectations, Fault, Part
from infctl.domain.drill.plan import Hit
from infctl.domain.drill.verdict import Observations, RequestResult, judge

KILL = Hit(Fault(Act.KILL, Part.RANK), "rank 1", launches=("a-1",), moves=True)
WHOLE = RequestResult(0, 1.0, 4.0, "done", tokens=60, compared=True, first=1.1, pause=0.2)
MOVED = replace(WHOLE, number=1, recomputed=30, pause=0.6)
GOOD = Observations(
    answers=(WHOLE, MOVED),
    hits=(KILL,),
    felt=("1 process ended",),
    ready_after=4.0,
    replaced=frozenset({"a-1"}),
    surviving_launches=frozenset({"b-1"}),
    busy=0,
    named=("ok faults: the cause",) * 2,
    findings=(),
)
EXPECTATIONS = Expectations(pause=2.0, first_token=2.0, ready=10.0)


def failed_checks(facts: Observations, expectations: Expectations = EXPECTATIONS) -> list[str]:
    return [check.name for check in judge(expectations, facts) if not check.holds]


def test_a_good_run_passes() -> None:
    assert failed_checks(GOOD) == []


def test_doctor_must_name_the_cause_and_be_clean() -> None:
    assert failed_checks(replace(GOOD, named=("",))) == [f"doctor names the cause: {KILL.fault}"]
    for findings in (None, ("warn plugin: group/a cannot continue every request",)):
        assert failed_checks(replace(GOOD, findings=findings)) == ["doctor is clean afterwards"]


def test_controller_must_replace_lost_replica() -> None:
    lost = replace(GOOD, hits=(replace(KILL, fault=Fault(Act.KILL, Part.HOST), pool="p"),))
    assert failed_checks(lost) == []
    assert failed_checks(replace(lost, felt=("",))) == ["kill host took effect"]


@pytest.mark.parametrize("left", [64, None])
def test_leftover_or_unknown_kv_fails(left: int | None) -> None:
    expectations = replace(EXPECTATIONS, kv_released=True)
    lost = replace(GOOD, hits=(KILL, Hit(Fault(Act.KILL, Part.KV_STORE), "")), felt=("a", "b"), kv_used=0, kv_left=0)
    assert failed_checks(lost, expectations) == []
    assert failed_checks(replace(lost, kv_used=left), expectations) == ["KV usage is back at its baseline"]
    assert failed_checks(replace(lost, kv_left=left), expectations) == ["no orphan or corrupt block in the KV store"]


def test_migration_limit() -> None:
    assert failed_checks(GOOD, replace(EXPECTATIONS, moved=0)) == ["no stream migrates"]
    assert failed_checks(GOOD, replace(EXPECTATIONS, moved=1)) == []


def test_untimed_drill_ignores_latency() -> None:
    late = replace(GOOD, ready_after=99.0, answers=(WHOLE, replace(MOVED, pause=50.0, first=40.0)))
    assert len(failed_checks(late)) == 3
    untimed = replace(EXPECTATIONS, timed=False)
    assert failed_checks(late, untimed) == []
    assert failed_checks(replace(late, ready_after=None), untimed) == ["every group is ready again"]
    assert failed_checks(replace(late, answers=(WHOLE, replace(MOVED, lost=1))), untimed) == [
        "no token is lost or repeated"
    ]


def test_inexact_drill_skips_output_comparison() -> None:
    other = replace(GOOD, answers=(replace(WHOLE, compared=False), MOVED))
    assert failed_checks(other, replace(EXPECTATIONS, exact=False)) == []


def answers(**changes: Any) -> dict[str, Any]:
    return {"answers": (WHOLE, replace(MOVED, **changes))}


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        (answers(lost=1), "no token is lost"),
        (answers(repeated=2), "no token is lost"),
        (answers(wrong=("position 5 came after 7",)), "no token is lost"),
        (answers(differs=31), "an uninterrupted run"),
        (answers(ended="cut"), "every request completes"),
        (answers(ended="error", type="internal"), "every request completes"),
        (answers(tokens=59), "every request completes"),
        (answers(pause=2.1), "no pause over 2 s"),
        (answers(first=4.0), "TTFT at most 2 s"),
        (answers(recomputed=0), "kill rank took effect"),
        ({"ready_after": None}, "every group ready"),
        ({"ready_after": 11.0}, "every group ready"),
        ({"replaced": frozenset({"a-1", "b-1"})}, "nothing else was restarted"),
        ({"replaced": frozenset()}, "kill rank took effect"),
        ({"busy": 1}, "no orphan"),
        ({"busy": None}, "no orphan"),
        ({"left": ("process 7",)}, "left nothing behind"),
        ({"undone": ("etcd does not start",)}, "all faults were reverted"),
    ],
)
def test_violation_fails_only_its_check(changes: dict[str, Any], name: str) -> None:
    (failed,) = failed_checks(replace(GOOD, **changes))
    assert name in failed


def test_uncompared_answers_fail() -> None:
    uncompared = tuple(replace(answer, compared=False) for answer in GOOD.answers)
    assert any("uninterrupted" in name for name in failed_checks(replace(GOOD, answers=uncompared)))
    assert len(failed_checks(replace(GOOD, answers=()))) >= 4


def test_allowed_error_passes() -> None:
    refused = RequestResult(2, 1.0, 1.1, "refused", "overloaded")
    facts = replace(GOOD, answers=(*GOOD.answers, refused))
    assert failed_checks(facts) == ["every request completes"]
    assert failed_checks(facts, replace(EXPECTATIONS, errors=frozenset({"overloaded"}))) == []


def test_scheduling_lag_extends_limits() -> None:
    late = replace(GOOD, ready_after=11.0, late=1.5)
    assert failed_checks(late) == []
    assert any("local scheduling lag" in check.name for check in judge(EXPECTATIONS, late))


def test_stopped_drill_checks_only_rollback() -> None:
    stopped = Observations((), (KILL,), stopped="by amy")
    assert [check.holds for check in judge(EXPECTATIONS, stopped)] == [False, True]


@pytest.mark.parametrize("sender", ["interactive", "other-key"])
def test_burst_must_be_overtaken(sender: str) -> None:
    refused = RequestResult(0, 1.0, 2.0, "refused")
    waiting = [replace(WHOLE, first=2.0 + number / 10) for number in range(10)]
    late = replace(WHOLE, at=1.5, first=2.25, sender=sender)

    def count_broken(request: RequestResult) -> int:
        hit = Hit(Fault(Act.BURST, Part.CLIENTS), "")
        return len(
            failed_checks(replace(GOOD, answers=(refused, *waiting, request), hits=(hit,), replaced=frozenset()))
        )

    assert count_broken(late) == 0
    assert count_broken(replace(late, first=3.0)) == 1
    assert count_broken(replace(refused, sender=sender)) == 1
