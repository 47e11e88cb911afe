"""Drill verdicts: each violated guarantee fails its own check and no other."""

from __future__ import annotations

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
    kept=frozenset({"b-1"}),
    busy=0,
)
PROMISE = Expectations(pause=2.0, first_token=2.0, ready=10.0)


def broken(facts: Observations, promise: Expectations = PROMISE) -> list[str]:
    return [check.name for check in judge(promise, facts) if not check.holds]


def test_a_good_run_passes() -> None:
    assert broken(GOOD) == []


def test_a_lost_replica_must_be_replaced_by_the_controller_and_not_by_its_returning_host() -> None:
    lost = replace(GOOD, hits=(replace(KILL, fault=Fault(Act.KILL, Part.HOST), pool="p"),))
    assert broken(lost) == []
    assert broken(replace(lost, felt=("",))) == ["kill host took effect"]


@pytest.mark.parametrize("left", [64, None])
def test_kv_that_is_left_over_or_unknown_fails_a_drill_about_kv(left: int | None) -> None:
    promise = replace(PROMISE, kv_released=True)
    lost = replace(GOOD, hits=(KILL, Hit(Fault(Act.KILL, Part.KV_STORE), "")), felt=("a", "b"), kv_used=0, kv_left=0)
    assert broken(lost, promise) == []
    assert broken(replace(lost, kv_used=left), promise) == ["KV usage is back at its baseline"]
    assert broken(replace(lost, kv_left=left), promise) == ["no orphan or corrupt block in the KV store"]


def test_who_may_not_move_fails_where_one_did() -> None:
    assert broken(GOOD, replace(PROMISE, moved=0)) == ["no stream migrates"]
    assert broken(GOOD, replace(PROMISE, moved=1)) == []


def test_without_times_it_counts_what_came_and_not_when() -> None:
    late = replace(GOOD, ready_after=99.0, answers=(WHOLE, replace(MOVED, pause=50.0, first=40.0)))
    assert len(broken(late)) == 3
    anyhow = replace(PROMISE, timed=False)
    assert broken(late, anyhow) == []
    assert broken(replace(late, ready_after=None), anyhow) == ["every group is ready again"]
    assert broken(replace(late, answers=(WHOLE, replace(MOVED, lost=1))), anyhow) == ["no token is lost or repeated"]


def test_an_engine_that_promises_no_equal_answers_is_not_held_to_them() -> None:
    other = replace(GOOD, answers=(replace(WHOLE, compared=False), MOVED))
    assert broken(other, replace(PROMISE, exact=False)) == []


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
def test_a_broken_promise_fails_its_check_alone(changes: dict[str, Any], name: str) -> None:
    (found,) = broken(replace(GOOD, **changes))
    assert name in found


def test_answers_that_nobody_compared_prove_nothing() -> None:
    alone = tuple(replace(answer, compared=False) for answer in GOOD.answers)
    assert any("uninterrupted" in name for name in broken(replace(GOOD, answers=alone)))
    assert len(broken(replace(GOOD, answers=()))) >= 4


def test_an_error_that_the_drill_allows_is_none() -> None:
    refused = RequestResult(2, 1.0, 1.1, "refused", "overloaded")
    facts = replace(GOOD, answers=(*GOOD.answers, refused))
    assert broken(facts) == ["every request completes"]
    assert broken(facts, replace(PROMISE, errors=frozenset({"overloaded"}))) == []


def test_a_late_machine_stretches_times_and_says_so() -> None:
    late = replace(GOOD, ready_after=11.0, late=1.5)
    assert broken(late) == []
    assert any("local scheduling lag" in check.name for check in judge(PROMISE, late))


def test_what_was_stopped_is_judged_by_its_roll_back_alone() -> None:
    stopped = Observations((), (KILL,), stopped="by amy")
    assert [check.holds for check in judge(PROMISE, stopped)] == [False, True]


@pytest.mark.parametrize("sender", ["interactive", "other-key"])
def test_burst_must_be_overtaken(sender: str) -> None:
    refused = RequestResult(0, 1.0, 2.0, "refused")
    waiting = [replace(WHOLE, first=2.0 + number / 10) for number in range(10)]
    late = replace(WHOLE, at=1.5, first=2.25, sender=sender)

    def count_broken(request: RequestResult) -> int:
        hit = Hit(Fault(Act.BURST, Part.CLIENTS), "")
        return len(broken(replace(GOOD, answers=(refused, *waiting, request), hits=(hit,), replaced=frozenset())))

    assert count_broken(late) == 0
    assert count_broken(replace(late, first=3.0)) == 1
    assert count_broken(replace(refused, sender=sender)) == 1
