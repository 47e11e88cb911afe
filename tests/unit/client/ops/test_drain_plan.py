"""The plan, progress and result of a node drain, as shown to the operator."""

import asyncio
from typing import Any

import msgspec
import pytest

from infctl.cli.progress import show_plan, watch_intent
from infctl.client.ops.drain_plan import make_plan, read_for_plans
from infctl.client.ops.intent_result import combine_statuses
from infctl.client.ops.intents import find_open, write_intent
from infctl.domain.errors import NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, GroupStatus, Host, NodeLease, NodeSpec, NodeStatus, RankPart
from infctl.store.records.intents import DrainProgress, Hold, Intent, IntentStatus
from infctl.view.state.intents import intent_rows, open_intents
from infctl.view.state.nodes import executors, groups_on, node_phase
from infctl.view.state.snapshot import Snapshot
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()


def group(name: str, *nodes: str) -> GroupSpec:
    hosts = [Host(node=node) for node in nodes] if len(nodes) > 1 else []
    return GroupSpec(
        name=name, pool="p", node=nodes[0], hosts=hosts, model_path="/m", tp=len(nodes), max_running=1, max_queued=1
    )


GROUPS = [group("x", "a", "b"), group("y", "b"), group("z", "c", "a"), group("w", "c", "b")]


async def test_node_plan_lists_other_owners_and_unresponsive_daemons(
    capsys: pytest.CaptureFixture[str],
) -> None:
    store = MemoryStore()
    for spec in GROUPS:
        await store.put(KEYS.group_spec(spec.name), encode(spec))
    await store.put(KEYS.node_status("b"), encode(NodeStatus(node="b")))
    await store.put(KEYS.node_lease("a"), encode(NodeLease(node="a", boot_id="", incarnation="")))
    plan = await make_plan(store, KEYS, await read_for_plans(store, KEYS), "node/b")
    assert [(g.name, g.node) for g in plan.groups] == [("w", "c"), ("x", "a"), ("y", "b")]
    assert (plan.executors, plan.unresponsive) == (("b", "a", "c"), ("b", "c"))
    show_plan(plan, "drain")
    err = capsys.readouterr().err
    assert "drain node/b: 3 groups" in err
    assert "group/x on node/a: unknown" in err
    for node in ("b", "c"):
        assert f"warning: the daemon on node/{node} is not responding" in err
    assert "node/a is not responding" not in err and "its part is skipped" in err

    group_plan = await make_plan(store, KEYS, await read_for_plans(store, KEYS), "group/y")
    assert (group_plan.executors, group_plan.unresponsive) == (("b",), ("b",))
    show_plan(group_plan, "drain")
    err = capsys.readouterr().err
    assert "  group/y: unknown" in err and "nothing is done" in err


async def test_waiting_reasons_are_repeated(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("infctl.cli.progress.REPEAT_PROGRESS_S", 0.05)
    store = MemoryStore()
    await store.put(KEYS.group_spec("y"), encode(group("y", "b")))
    written = await write_intent(store, KEYS, IntentKind.DRAIN, "group/y", parameters={})
    lines = [DrainProgress(group=name, stage="asking", waits_for=f"Rule of {name}") for name in ("x", "y")]
    status = IntentStatus(intent=written.intent.intent, executor="node/b", state="running", groups=lines)
    key = KEYS.intent_status(written.intent.intent, "b")
    await store.put(key, encode(status))
    watching = asyncio.create_task(watch_intent(store, KEYS, written, 60.0, "drain", ""))
    stderr = ""
    async with asyncio.timeout(20):
        while min(stderr.count(f"waiting for Rule of {name}") for name in ("x", "y")) < 3:
            await asyncio.sleep(0.02)
            stderr += capsys.readouterr().err
    await store.put(key, encode(msgspec.structs.replace(status, state="done", outcome="drained")))
    await watching


async def test_watch_reports_and_survives_an_etcd_outage(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("infctl.cli.progress.REPEAT_PROGRESS_S", 0.05)
    store = MemoryStore()
    await store.put(KEYS.group_spec("y"), encode(group("y", "b")))
    written = await write_intent(store, KEYS, IntentKind.DRAIN, "group/y", parameters={})
    watching = asyncio.create_task(watch_intent(store, KEYS, written, 60.0, "drain", ""))
    stderr = ""

    async def wait_for_stderr(words: str) -> None:
        nonlocal stderr
        async with asyncio.timeout(20):
            while words not in stderr:
                await asyncio.sleep(0.02)
                stderr += capsys.readouterr().err

    await wait_for_stderr("the daemon on node/b is not responding")
    store.unavailable = True
    await wait_for_stderr("etcd is unreachable")
    await asyncio.sleep(0.3)  # its daemon would be asked for several times
    assert not watching.done()
    store.unavailable = False
    await wait_for_stderr("reconnected to etcd")
    done = IntentStatus(intent=written.intent.intent, executor="node/b", state="done", outcome="drained")
    await store.put(KEYS.intent_status(written.intent.intent, "b"), encode(done))
    await watching


async def test_find_open_returns_the_newest_drain() -> None:
    store = MemoryStore()
    await store.put(KEYS.group_spec("y"), encode(group("y", "b")))
    for name, kind in (("i1", "drain"), ("i2", "drain"), ("i3", "restart")):
        await store.put(KEYS.intent(name), encode(Intent(intent=name, kind=kind, target="group/y")))
    written = await find_open(store, KEYS, IntentKind.DRAIN, "group/y")
    assert (written.intent.intent, written.executors) == ("i2", ("b",))
    for name in ("i1", "i2"):
        done = IntentStatus(intent=name, executor="node/b", state="done", outcome="drained")
        await store.put(KEYS.intent_status(name, "b"), encode(done))
    with pytest.raises(NotFound, match="no drain of group/y is in progress"):
        await find_open(store, KEYS, IntentKind.DRAIN, "group/y")


def make_snapshot(**phases: str) -> Snapshot:
    snapshot = Snapshot(groups={spec.name: spec for spec in GROUPS})
    snapshot.node_specs["b"] = NodeSpec(cordoned=True, drain="i1")
    for name, phase in phases.items():
        snapshot.group_status[name] = GroupStatus(group=name, node=snapshot.groups[name].node, phase=phase)
    return snapshot


@pytest.mark.parametrize(
    ("phases", "phase"),
    [
        ({"x": "ready", "y": "idle", "w": "idle"}, "Draining"),
        ({"x": "idle", "y": "idle", "w": "ending"}, "Draining"),
        ({"x": "idle", "y": "idle", "w": "failed", "z": "ready"}, "Drained"),
        ({"x": "idle", "y": "idle"}, "Draining"),  # nobody has said anything of w
    ],
)
def test_node_is_drained_once_no_group_runs(phases: dict[str, str], phase: str) -> None:
    assert node_phase(make_snapshot(**phases), "b") == phase


def test_ranks_of_a_moved_group_keep_the_node_draining() -> None:
    snapshot = make_snapshot(x="idle", y="idle", w="idle", z="ready")
    part = RankPart(launch="z-1", group="z", node="b", node_rank=1, state="loaded")
    snapshot.parts["z-1"] = {"b": part, "c": part}
    snapshot.parts["deleted-1"] = {
        "b": RankPart(launch="deleted-1", group="deleted", node="b", node_rank=1, state="loaded")
    }
    assert groups_on(snapshot, "b") == ["w", "x", "y", "z"]
    assert node_phase(snapshot, "b") == "Draining"
    del snapshot.parts["z-1"]["b"]
    assert node_phase(snapshot, "b") == "Drained"


def test_executors_include_owners_of_held_groups() -> None:
    snapshot = make_snapshot()
    snapshot.groups["moved"] = group("moved", "d")
    snapshot.holds["moved"] = Hold(group="moved", intent="i1", by="node/b", state="drained")
    snapshot.holds["deleted"] = Hold(group="deleted", intent="i1", by="node/b", state="drained")
    assert executors(snapshot, "b") == ["b", "a", "c", "d"]
    assert executors(snapshot, "d") == ["d"]


def test_intent_is_open_until_all_executors_finish() -> None:
    snapshot = make_snapshot()
    snapshot.intents["i1"] = Intent(intent="i1", kind="drain", target="node/b", actor="amy", executors=["b", "a", "c"])
    snapshot.intent_status["i1", "b"] = IntentStatus(intent="i1", executor="node/b", state="done")
    line = DrainProgress(group="x", stage="finishing", streams=2)
    snapshot.intent_status["i1", "a"] = IntentStatus(intent="i1", executor="node/a", state="running", groups=[line])
    assert [row[4:7] for row in intent_rows(snapshot, "node/b")] == [
        ("x finishing", "2", "-"),
        ("not started", "-", "node/c"),
    ]
    for node in ("a", "c"):
        assert open_intents(snapshot, "node/b")
        snapshot.intent_status["i1", node] = IntentStatus(intent="i1", executor=f"node/{node}", state="failed")
    assert not open_intents(snapshot, "node/b")
    snapshot.intents["i2"] = Intent(intent="i2", kind="drain", target="group/y")
    assert open_intents(snapshot, "group/y")
    snapshot.intent_status["i2", "b"] = IntentStatus(intent="i2", executor="node/b", state="done")
    assert not open_intents(snapshot, "group/y")


def status(node: str, outcome: str, message: str = "", **fields: Any) -> IntentStatus:
    state = {"refused": "failed", "failed": "failed", "expired": "expired"}.get(outcome, "done")
    return IntentStatus(intent="i", executor=f"node/{node}", state=state, outcome=outcome, message=message, **fields)


@pytest.mark.parametrize(
    ("reported", "outcome", "message"),
    [
        ([status("a", "drained", "cut 1 stream", cut=1)], "drained", "cut 1 stream"),
        ([status("b", "cordoned"), status("a", "drained")], "drained", ""),
        ([status("b", "unchanged", "is not drained"), status("a", "unchanged", "is not drained")], "unchanged",
         "is not drained"),
        ([status("b", "unchanged", "is not drained"), status("a", "undrained", "1 group starts again")], "undrained",
         "node/a: 1 group starts again"),
        ([status("b", "drained", "cut 1 stream", cut=1), status("a", "failed", "MinReady: no")], "failed",
         "node/b: cut 1 stream; node/a: MinReady: no"),
        ([status("b", "expired", "too late"), status("a", "failed", "MinReady: no")], "expired",
         "node/b: too late; node/a: MinReady: no"),
        ([status("b", "refused", "busy"), status("a", "failed", "a bug")], "failed", "node/b: busy; node/a: a bug"),
    ],
)  # fmt: skip
def test_worst_status_wins(reported: list[IntentStatus], outcome: str, message: str) -> None:
    for statuses in (reported, reported[::-1]):
        combined = combine_statuses(statuses)
        assert combined.outcome == outcome
        assert set(combined.message.split("; ")) == set(message.split("; "))
        assert combined.cut == sum(status.cut for status in reported)


def test_guarded_only_if_the_worst_status_is() -> None:
    guarded = status("a", "failed", "MinReady: no")
    bug = status("b", "failed", "a bug")
    assert combine_statuses([status("b", "drained"), guarded]).guarded
    assert not combine_statuses([guarded, bug]).guarded
