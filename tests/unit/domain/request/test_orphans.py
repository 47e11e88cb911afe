"""Which engine requests of a dead gateway may be aborted, and when."""

from dataclasses import replace

import pytest

from infctl.domain.ids import Epoch, engine_rid
from infctl.domain.request.orphans import EngineWork, OrphanAction, has_full_rid, judge

SID = "r" + "a" * 26
WORK = EngineWork(SID, "gw1", 1, "DECODING", engine_rid(SID, Epoch(1, 2), 77), "a-23456723")


def decide(
    abandoned: EngineWork = WORK,
    recorded: EngineWork | None = WORK,
    now: float = 200.0,
    back: bool = False,
    answers: bool = False,
) -> OrphanAction:
    return judge(abandoned, recorded, since=0.0, now=now, window=120.0, back=back, answers=answers)


def test_orphan_is_aborted_after_takeover_window() -> None:
    assert decide(now=119.9) is OrphanAction.WAIT
    assert decide(now=120.0) is OrphanAction.ABORT
    assert decide(recorded=None) is OrphanAction.ABORT, "the record faded: with it the chance of a takeover"


@pytest.mark.parametrize(
    "recorded",
    [
        replace(WORK, term=2),
        replace(WORK, owner="gw2"),
        replace(WORK, rid=engine_rid(SID, Epoch(1, 3), 77)),
        replace(WORK, state="COMPLETED"),
    ],
)
def test_changed_record_is_left_alone(recorded: EngineWork) -> None:
    assert decide(recorded=recorded) is OrphanAction.LEAVE


def test_live_gateway_keeps_its_requests() -> None:
    assert decide(back=True) is OrphanAction.LEAVE
    assert decide(answers=True) is OrphanAction.WAIT


@pytest.mark.parametrize(
    "rid", ["", "r", SID, SID + "-", SID + "-00010002", "canary-00", "r" + "b" * 26 + WORK.rid[27:]]
)
def test_partial_or_foreign_rid_is_never_aborted(rid: str) -> None:
    work = replace(WORK, rid=rid)
    assert not has_full_rid(work) and decide(abandoned=work, recorded=work) is OrphanAction.LEAVE
    assert has_full_rid(WORK)
