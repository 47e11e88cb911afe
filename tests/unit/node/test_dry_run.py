"""The `--once` plan for this node's members of launches that other nodes own."""

import os
from pathlib import Path

import pytest

from infctl.store.codec import encode
from infctl.store.records.cluster import FaultNotice, GroupSpec, Host, LaunchPlan, LaunchRecord, RankPart
from infctl_daemon.node.dry_run_members import MemberObservation
from infctl_daemon.proc import procfs
from infctl_daemon.proc.state_file import GroupState, RecordedProcess, StateFile

SPEC = GroupSpec(name="g", pool="p", node="a", engine="sim", model_path="/m", tp=2, max_running=1, max_queued=1,
                 hosts=[Host(node="a"), Host(node="b")])  # fmt: skip
OLD = "g-abcdefgh"
NEW = "g-bcdefgh2"
SELF = procfs.stat(os.getpid())
assert SELF is not None
LIVING = RecordedProcess(SELF.ident.pid, SELF.ident.start)
DEAD = RecordedProcess(SELF.ident.pid, 1)


def plan_key(launch: str) -> tuple[tuple[str, ...], bytes]:
    plan = LaunchPlan(launch=launch, group="g", owner="a", spec=SPEC, served_model="m", revision="r", leader="10.0.0.1",
                      rendezvous=12260, url="http://10.0.0.1:12000")  # fmt: skip
    return ("groups", "g", "launches", launch, "plan"), encode(plan)


def owner_key(launch: str) -> tuple[tuple[str, ...], bytes]:
    part = RankPart(launch=launch, group="g", node="a", node_rank=0, state="loaded")
    return ("groups", "g", "ranks", launch, "a"), encode(part)


def fault_key(launch: str) -> tuple[tuple[str, ...], bytes]:
    return ("faults", "g", launch), encode(
        FaultNotice(fault_id="f", group="g", launch=launch, generation=1, reason="hang")
    )


def ended_key(launch: str) -> tuple[tuple[str, ...], bytes]:
    record = LaunchRecord(launch=launch, group="g", node="a", ended_at="now", ended_why="deleted")
    return ("groups", "g", "launches", launch), encode(record)


@pytest.mark.parametrize(
    ("keys", "left", "todo"),
    [
        ([plan_key(NEW)], None, f"start its part of {NEW}"),
        ([plan_key(NEW), fault_key(NEW)], None, ""),
        ([plan_key(NEW), ended_key(NEW)], None, ""),
        ([plan_key(OLD), owner_key(OLD)], LIVING, f"take over its part of {OLD}"),
        ([plan_key(OLD)], LIVING, f"take over its part of {OLD}, probe the owner's engine"),
        (
            [plan_key(OLD), owner_key(OLD), fault_key(OLD)],
            LIVING,
            f"take over its part of {OLD}, end its part of {OLD}",
        ),
        ([], LIVING, f"take over its part of {OLD}, end its part of {OLD}"),
        ([plan_key(OLD), owner_key(OLD)], DEAD, f"end its part of {OLD}, write its fault notice"),
        ([plan_key(NEW)], DEAD, f"end its part of {OLD}, write its fault notice, start its part of {NEW}"),
    ],
    ids=["plan", "fault", "ended", "lives", "owner-away", "lives-over", "no-plan", "died", "died-and-planned"],
)
def test_planned_member_actions(
    tmp_path: Path, keys: list[tuple[tuple[str, ...], bytes]], left: RecordedProcess | None, todo: str
) -> None:
    state = StateFile(tmp_path)
    members = MemberObservation("b")
    if left:
        state.write(GroupState(group="g", launch=OLD, boot_id=procfs.boot_id(), processes=[left], stage="checked",
                               node_rank=1))  # fmt: skip
    for key in keys:
        members.take(*key)
    members.read_local_state(state)
    assert [action.todo for action in members.plan_actions(supervised=False)] == [todo]


def test_ended_or_supervised_member_needs_nothing(tmp_path: Path) -> None:
    state = StateFile(tmp_path)
    members = MemberObservation("b")
    members.take(*plan_key(OLD))
    state.write(GroupState(group="g", launch=OLD, node_rank=1))
    members.read_local_state(state)
    assert [action.todo for action in members.plan_actions(supervised=False)] == [""]
    state.write(GroupState(group="g", launch=OLD, boot_id=procfs.boot_id(), processes=[LIVING], stage="checked"))
    members.read_local_state(state)
    assert [action.todo for action in members.plan_actions(supervised=True)] == [""]


def test_non_members_have_no_actions(tmp_path: Path) -> None:
    for node in ("a", "c"):
        members = MemberObservation(node)
        members.take(*plan_key(NEW))
        members.read_local_state(StateFile(tmp_path))
        assert members.plan_actions(supervised=False) == []
