"""Tracking this node's members of other nodes' launches, for any order of listed and watched keys."""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from infctl.domain.causes import Cause
from infctl.domain.group import member_events as ev
from infctl.store.codec import BadRecord, encode
from infctl.store.records.cluster import FaultNotice, GroupSpec, Host, LaunchPlan, LaunchRecord, RankPart
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.groups.member_executor import MemberExecutor
from infctl_daemon.node.groups.members import MemberRegistry
from infctl_daemon.node.launch import hosts
from infctl_daemon.node.launch import lifecycle as launches
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.node.launch_lock import LaunchLock
from infctl_daemon.proc.state_file import GroupState, StateFile
from infctl_daemon.runtime.log import get

FIRST = "g-1"
SECOND = "g-2"
SPEC = GroupSpec(
    name="g", pool="p", node="a", hosts=[Host(node="a"), Host(node="b")], model_path="/m", max_running=1,
    max_queued=1, tp=2,
)  # fmt: skip
BROKEN = b"{"


def plan(launch: str = FIRST, spec: GroupSpec = SPEC) -> bytes:
    return encode(
        LaunchPlan(
            launch=launch,
            group="g",
            owner=spec.node,
            spec=spec,
            served_model="m",
            revision="r",
            leader="10.0.0.1",
            rendezvous=1,
            url="http://10.0.0.1:1",
        )
    )


def record(launch: str = FIRST, ended: str = "") -> bytes:
    return encode(LaunchRecord(launch=launch, group="g", node="a", ended_at="now" if ended else "", ended_why=ended))


def notice(launch: str = FIRST, reason: str = "process-exited") -> bytes:
    return encode(FaultNotice(fault_id="f1", group="g", launch=launch, generation=1, reason=reason, at_ms=1.0))


class Node:
    """Node `b`, whose loop of group `g` is this list of events."""

    def __init__(self, recorded: str = "") -> None:
        self.cluster = ClusterSnapshot()
        self.events: list[ev.MemberEvent] = []
        state = SimpleNamespace(read=lambda _: SimpleNamespace(launch=recorded, unfinished=bool(recorded)))
        context: Any = SimpleNamespace(node="b", cluster=self.cluster, state=state)
        self.members = MemberRegistry(context)
        loop: Any = SimpleNamespace(post=self.post, stop=lambda: None, wait_gone=self.gone)
        self.members.loops["g"] = loop

    def post(self, event: ev.MemberEvent) -> None:
        if event.launch:
            self.events.append(event)

    async def gone(self, deadline: float) -> bool:
        return True

    def plan(self, value: bytes | None, launch: str = FIRST) -> None:
        self.members.changed(("groups", "g", "launches", launch, "plan"), value)

    def record(self, value: bytes | None, launch: str = FIRST) -> None:
        self.members.changed(("groups", "g", "launches", launch), value)

    def fault(self, value: bytes | None, launch: str = FIRST) -> None:
        self.members.changed(("faults", "g", launch), value)

    def owner(self, has_key: bool, launch: str = FIRST) -> None:
        part = RankPart(launch=launch, group="g", node="a", node_rank=0, state="loading") if has_key else None
        self.members.changed(("groups", "g", "ranks", launch, "a"), encode(part) if part else None)
        self.cluster.set_part(launch, "a", part)

    @property
    def planned(self) -> list[str]:
        return [event.launch for event in self.events if isinstance(event, ev.PlanSeen)]


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.fixture
def listed_node(node: Node) -> Node:
    node.members.begin()
    return node


def test_nothing_starts_before_listing(node: Node) -> None:
    node.record(record())
    node.plan(plan())
    assert not node.events
    node.members.begin()
    assert node.planned == [FIRST]


def test_plan_for_other_hosts_is_ignored(listed_node: Node) -> None:
    others = msgspec.structs.replace(SPEC, hosts=[Host(node="a"), Host(node="c")])
    listed_node.plan(plan(spec=others))
    assert not listed_node.events


def test_member_ends_with_launch_record(listed_node: Node) -> None:
    listed_node.plan(plan())
    listed_node.record(None)
    listed_node.plan(None)
    others = msgspec.structs.replace(SPEC, hosts=[Host(node="a"), Host(node="c")])
    listed_node.plan(plan(SECOND, others), SECOND)
    assert ev.LaunchClosed(
        FIRST, "its record is gone from the store"
    ) in listed_node.events and listed_node.planned == [FIRST]


def test_new_owner_ends_its_old_member(listed_node: Node) -> None:
    listed_node.plan(plan())
    owned = msgspec.structs.replace(SPEC, node="b", hosts=[Host(node="b"), Host(node="a")])
    listed_node.record(None)
    listed_node.plan(None)
    listed_node.plan(plan(SECOND, owned), SECOND)
    assert any(isinstance(event, ev.LaunchClosed) and event.launch == FIRST for event in listed_node.events)
    assert listed_node.planned == [FIRST]


@pytest.mark.parametrize("listed", [True, False])
def test_notice_before_plan_prevents_start(node: Node, listed: bool) -> None:
    if not listed:
        node.members.begin()
    node.fault(notice())
    node.record(record())
    node.plan(plan())
    if listed:
        node.members.begin()
    assert not node.planned


@pytest.mark.parametrize("last", [FIRST, SECOND])
def test_older_notice_does_not_hide_current(node: Node, last: str) -> None:
    """Notices last for minutes, and are listed in the order of their names."""
    node.record(record(SECOND, "process-exited"), SECOND)
    node.plan(plan(SECOND), SECOND)
    first = SECOND if last == FIRST else FIRST
    node.fault(notice(first), first)
    node.fault(notice(last), last)
    node.members.begin()
    assert not node.planned


def test_expired_notice_does_not_start_launch(listed_node: Node) -> None:
    listed_node.fault(notice())
    listed_node.plan(plan())
    listed_node.fault(None)
    listed_node.plan(plan())  # listed anew
    assert not listed_node.planned


def test_faults_are_forgotten_with_launch(listed_node: Node) -> None:
    listed_node.plan(plan())
    listed_node.record(record(FIRST, "drained"))
    listed_node.fault(notice())
    listed_node.record(None)
    listed_node.plan(None)
    listed_node.fault(None)
    listed_node.fault(notice(SECOND), SECOND)
    listed_node.fault(None, SECOND)
    assert not listed_node.members._faults


def test_adopted_member_without_plan_is_ended() -> None:
    node = Node(recorded=FIRST)
    node.members.begin()
    assert node.events == [ev.LaunchClosed(FIRST, "its plan is no longer in the store")]


def test_adopted_member_survives_unreadable_plan() -> None:
    node = Node(recorded=FIRST)
    with pytest.raises(BadRecord):
        node.plan(BROKEN)
    node.members.begin()
    assert not node.events
    node.plan(None)
    assert [type(event) for event in node.events] == [ev.LaunchClosed]


def test_adopted_member_gets_missed_notice() -> None:
    node = Node(recorded=FIRST)
    node.record(record(FIRST, "drained"))
    node.plan(plan())
    node.members.begin()
    assert node.events[0] == ev.FaultSeen(FIRST, "drained")


@pytest.mark.parametrize("listed", [True, False])
def test_owner_is_away_until_key_appears(node: Node, listed: bool) -> None:
    if not listed:
        node.members.begin()
    node.plan(plan())
    if listed:
        node.members.begin()
    assert node.planned == [FIRST] and node.events[1:] == [ev.OwnerAway(FIRST, lost=False)]
    node.owner(True)
    assert node.events[-1] == ev.OwnerBack(FIRST)


def test_owner_with_key_is_not_away(listed_node: Node) -> None:
    listed_node.owner(True)
    listed_node.plan(plan())
    assert [type(event) for event in listed_node.events] == [ev.PlanSeen]
    listed_node.owner(False)
    assert listed_node.events[-1] == ev.OwnerAway(FIRST)


async def test_stopping_daemon_starts_no_member(listed_node: Node) -> None:
    await listed_node.members.stop(1.0)
    listed_node.plan(plan())
    assert not listed_node.events


def test_no_host_is_lost_before_listing() -> None:
    cluster = ClusterSnapshot()
    context: Any = SimpleNamespace(cluster=cluster)
    launch: Any = SimpleNamespace(name=FIRST, spec=SPEC)
    assert hosts.find_lost(context, launch) == ()
    cluster.listed = True
    assert hosts.find_lost(context, launch) == ("b",)


class SlowFile(StateFile):
    """A disk that takes its time over what is begun."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.ready = threading.Event()

    def write(self, state: GroupState) -> None:
        if state.stage == "claimed":
            self.ready.wait(10)
        super().write(state)


@pytest.fixture
def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A member's `executor`, the `events` that it posts and its `state` file; `started` counts processes."""

    async def prepare(context: Any, launch: Launch) -> Any:
        return SimpleNamespace(argv=["engine", "-m", "engine"], env={})

    async def start(request: Any) -> None:
        member.started += 1
        raise OSError("started though it was over")

    monkeypatch.setattr(launches, "prepare", prepare)
    member = SimpleNamespace(started=0, events=[], state=SlowFile(tmp_path))
    driver = SimpleNamespace(start=start, name_of=lambda launch: "")
    context: Any = SimpleNamespace(
        node="b", state=member.state, state_dir=tmp_path, run_dir=tmp_path, lease=lambda: 1,
        containers=SimpleNamespace(driver=driver), log=get("test"), launch_lock=LaunchLock(),
        log_of=lambda *_: get("test"),
    )  # fmt: skip
    launch_plan = msgspec.json.decode(plan(), type=LaunchPlan)
    member.executor = MemberExecutor(context, "g", member.events.append, lambda: False, lambda launch: launch_plan)
    return member


async def test_kill_during_state_write_prevents_start(member: Any) -> None:
    member.executor.start(ev.SpawnPart(FIRST))
    await asyncio.sleep(0.02)
    member.executor.start(ev.KillPart(FIRST, Cause.CRASH))
    await asyncio.sleep(0.02)
    member.state.ready.set()
    async with asyncio.timeout(10):
        await asyncio.gather(*member.executor._tasks)
    assert member.started == 0
    assert {type(event) for event in member.events} == {ev.PartRefused, ev.PartGone}


async def test_member_can_end_after_failed_state_write(member: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_write(state: GroupState) -> None:
        raise OSError("no space left on device")

    monkeypatch.setattr(member.state, "write", fail_write)
    member.executor.start(ev.SpawnPart(FIRST))
    async with asyncio.timeout(10):
        await asyncio.gather(*member.executor._tasks)
        member.executor.start(ev.KillPart(FIRST, Cause.SPAWN_FAILED))
        await asyncio.gather(*member.executor._tasks)
    assert [type(event) for event in member.events] == [ev.PartRefused, ev.PartGone]
