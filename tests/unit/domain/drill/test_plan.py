"""Drill planning: target selection, refusals and abort conditions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from infctl.config.documents.drill import shipped
from infctl.domain.drill.abort import DrillState, EndedLaunch, stop
from infctl.domain.drill.daemon_fault import DaemonFault, DaemonFaultKind
from infctl.domain.drill.model import Act, Drill, Fault, Limits, Part, Which
from infctl.domain.drill.plan import (
    ClusterLayout,
    Gateway,
    Gpu,
    Group,
    Hit,
    Node,
    PlanRefusal,
    Pool,
    Process,
    Undo,
    aim,
    drawn,
)


def process(pid: int, title: str = "p") -> Process:
    return Process(title, pid, 7)


def group(name: str, streams: int, *, ready: bool = True) -> Group:
    ranks = (process(2, "rank-0"), process(3, "rank-1"))
    gpus = (Gpu(f"{name}-0", "n1", "18"), Gpu(f"{name}-1", "n1", "2a"))
    processes = (process(1, "main"), *ranks)
    lines = (f"to {name}",)
    return Group(name, f"{name}-1", ready, streams, ranks, processes, gpus, f"n{name}", lines, replica=True)


SCENE = ClusterLayout(
    groups=(group("a", 1), group("b", 5)),
    gateways=(Gateway("g1", process(10), 4, ("g1 to etcd",)), Gateway("g2", process(11), 1, ("g2 to etcd",))),
    etcd=(process(20, "etcd-1"), process(21, "etcd-2"), process(22, "etcd-3")),
    daemon=process(30),
    nodes=tuple(Node(name, process(30 + n), (f"{name} to etcd",)) for n, name in enumerate(("na", "nb"))),
    allows=True,
    pool=Pool("p"),
)


def hit(fault: Fault, scene: ClusterLayout = SCENE) -> Hit:
    found = aim(fault, scene, 1)
    assert isinstance(found, Hit), found
    return found


def refusal(fault: Fault, scene: ClusterLayout, most: int = 1) -> str:
    found = aim(fault, scene, most)
    assert isinstance(found, PlanRefusal), found
    return found.why


def test_the_busiest_group_loses_one_rank_and_its_launch() -> None:
    found = hit(Fault(Act.KILL, Part.RANK))
    assert (found.groups, found.launches, found.processes) == (("b",), ("b-1",), (process(3, "rank-1"),))
    assert (found.moves, found.undo) == (True, Undo.NOTHING)


def test_a_gpu_of_the_busiest_group_is_lost_until_its_daemon_takes_that_back() -> None:
    found = hit(Fault(Act.XID_79, Part.GPU, lasts=5.0))
    assert (found.launches, found.moves) == (("b-1",), True)
    assert found.order == DaemonFault(DaemonFaultKind.XID_79, "gpu/b-1", "n1", "2a", seconds=5.0)
    assert found.undo is Undo.BY_ITSELF


def test_no_daemon_is_asked_for_a_fault_that_it_may_not_or_cannot_make() -> None:
    fault = Fault(Act.XID_79, Part.GPU, lasts=5.0)
    assert "policy" in refusal(fault, replace(SCENE, allows=False))
    blind = tuple(replace(group, gpus=()) for group in SCENE.groups)
    assert "no GPU of group/b is monitored" in refusal(fault, replace(SCENE, groups=blind))


def test_a_cut_is_silent_on_the_lines_that_it_names_and_passes_again() -> None:
    to = hit(Fault(Act.CUT, Part.TO_WORKER))
    answers = hit(Fault(Act.CUT, Part.FROM_WORKER))
    assert (to.lines, to.ways) == (("to b",), ("up",))
    assert (answers.lines, answers.ways) == (("to b",), ("down",))
    off = hit(Fault(Act.CUT, Part.WORKER_ETCD))
    assert (off.lines, off.unlisted) == (("nb to etcd",), ("b",))
    assert hit(Fault(Act.CUT, Part.GATEWAY_ETCD)).lines == ("g1 to etcd",)
    assert {one.undo for one in (to, answers)} == {Undo.MEND}
    assert not (to.launches or to.processes), "nothing is restarted for it"


def test_a_host_is_gone_with_its_daemon_its_engines_and_every_line() -> None:
    gone = hit(Fault(Act.CUT, Part.HOST))
    assert gone.processes == (process(31), *group("b", 5).processes)
    assert (gone.launches, gone.lines, gone.undo) == (("b-1",), ("nb to etcd", "to b"), Undo.POWER)
    together = tuple(replace(group, node="nb") for group in SCENE.groups)
    assert "every group runs on node/nb" in refusal(Fault(Act.CUT, Part.HOST), replace(SCENE, groups=together))


def test_without_lines_that_can_be_cut_a_cut_says_where_there_are_some() -> None:
    plain = replace(SCENE, groups=tuple(replace(group, lines=()) for group in SCENE.groups))
    found = aim(Fault(Act.CUT, Part.TO_WORKER), plain, 1)
    assert isinstance(found, PlanRefusal)
    assert "--fresh" in found.hint


def test_on_a_live_cluster_daemons_are_asked_and_only_for_what_others_survive() -> None:
    live = replace(SCENE, live=True, groups=tuple(replace(group, ranks=(), processes=()) for group in SCENE.groups))
    found = hit(Fault(Act.KILL, Part.RANK), live)
    assert (found.processes, found.launches) == ((), ("b-1",))
    assert found.order == DaemonFault(DaemonFaultKind.KILL_RANK, "group/b", "nb", launch="b-1")
    for fault in (Fault(Act.KILL, Part.GATEWAY), Fault(Act.FREEZE, Part.ETCD), Fault(Act.BURST, Part.CLIENTS)):
        assert "disposable cluster" in refusal(fault, live)
    assert "policy" in refusal(Fault(Act.KILL, Part.RANK), replace(live, allows=False))


def test_a_rollout_starts_only_where_it_can_finish_and_spares_hand_written_groups() -> None:
    rollout = Fault(Act.RESTART, Part.REPLICAS)
    mixed = replace(SCENE, live=True, groups=(*SCENE.groups, replace(group("c", 9), replica=False)))
    assert hit(rollout, mixed).launches == ("a-1", "b-1")
    assert "template" in refusal(rollout, replace(SCENE, pool=None))
    assert "has not rolled out" in refusal(rollout, replace(SCENE, pool=Pool("p", settled=False)))
    assert "would wait" in refusal(rollout, replace(SCENE, pool=Pool("p", waits=True)))
    assert "policy" in refusal(rollout, replace(mixed, allows=False))


def test_a_lost_node_takes_its_daemon_and_engines_and_is_never_a_live_one() -> None:
    lost = hit(fault := Fault(Act.KILL, Part.HOST))
    assert (lost.processes, lost.launches, lost.undo) == ((process(31), *group("b", 5).processes), ("b-1",), Undo.START)
    assert "disposable cluster" in refusal(fault, replace(SCENE, live=True))


def test_the_idle_worker_is_the_one_with_the_fewest_streams() -> None:
    found = hit(Fault(Act.KILL, Part.WORKER, Which.IDLE))
    assert (found.groups, len(found.processes), found.moves) == (("a",), 3, False)


def test_what_is_frozen_is_thawed_and_what_is_killed_is_started() -> None:
    assert hit(Fault(Act.FREEZE, Part.RANK)).undo is Undo.THAW
    assert hit(Fault(Act.FREEZE, Part.GATEWAY)).undo is Undo.THAW
    assert hit(Fault(Act.KILL, Part.GATEWAY)).undo is Undo.START
    assert hit(Fault(Act.KILL, Part.DAEMON)).undo is Undo.START
    assert hit(Fault(Act.KILL, Part.ETCD)).undo is Undo.START


def test_after_the_daemon_s_death_every_endpoint_is_to_be_published_anew() -> None:
    """Those of the old one outlive it by a lease: that they are there says nothing of the next."""
    assert hit(Fault(Act.KILL, Part.DAEMON)).renews
    assert not hit(Fault(Act.FULL_DISK, Part.DAEMON)).renews
    assert not hit(Fault(Act.KILL, Part.GATEWAY)).renews


def test_nothing_is_broken_that_nobody_else_can_stand_in_for() -> None:
    alone = ClusterLayout((group("a", 1), group("b", 0, ready=False)), SCENE.gateways[:1], SCENE.etcd[:1])
    assert "exceed the drill's limit" in refusal(Fault(Act.KILL, Part.RANK), alone)
    assert "no other group" in refusal(Fault(Act.KILL, Part.RANK), alone, most=2)
    assert "no other gateway" in refusal(Fault(Act.KILL, Part.GATEWAY), alone)
    assert "quorum" in refusal(Fault(Act.KILL, Part.ETCD), alone)
    assert "no node daemon" in refusal(Fault(Act.KILL, Part.DAEMON), alone)


def test_a_seed_always_draws_the_same_and_seeds_draw_every_pair() -> None:
    faults = tuple(Fault(Act.KILL, Part.RANK, after=float(n)) for n in range(5))
    drill = Drill("x", "x", "x", faults, draw=2)
    assert drawn(drill, 7) == drawn(drill, 7)
    pairs = {drawn(drill, seed) for seed in range(20)}
    assert len(pairs) == 20
    assert all(len(set(pair)) == 2 for pair in pairs)


@pytest.mark.parametrize(
    ("course", "why"),
    [
        (DrillState(5.0), ""),
        (DrillState(5.0, aborted="stopped by amy"), "stopped by amy"),
        (DrillState(5.0, {"a-1": EndedLaunch("a", "exited")}, frozenset({"a-1"}), frozenset({"a"})), ""),
        (DrillState(5.0, {"b-1": EndedLaunch("b", "xid-79")}, frozenset({"a-1"})), "a real fault"),
        (DrillState(5.0, away=frozenset({"a", "b"})), "drill limit exceeded"),
        (DrillState(11.0), "timed out after 10 s"),
        (DrillState(5.0, spent="requestRto"), "the error budget of requestRto is exhausted"),
    ],
)
def test_it_stops_at_what_it_did_not_cause(course: DrillState, why: str) -> None:
    said = stop(Limits(groups=1, seconds=10.0), course)
    assert bool(said) == bool(why)
    assert why in said


_HALVES = [replace(g, name=f"{role}-{g.name}", role=role) for role in ("prefill", "decode") for g in SCENE.groups[:2]]
PAIRS = replace(SCENE, paired=True, groups=tuple(_HALVES))


def test_a_drill_on_pairs_leaves_a_group_of_each_role():
    lone = replace(PAIRS, groups=PAIRS.groups[1:])
    assert isinstance(aim(Fault(Act.KILL, Part.PREFILL), lone, 1), PlanRefusal)
    assert aim(Fault(Act.KILL, Part.DECODE), lone, 1).groups[0].startswith("decode")


def test_every_drill_that_is_shipped_can_be_made_where_everything_is_there() -> None:
    for drill in shipped().values():
        for fault in drill.faults:
            scene = PAIRS if drill.paired else replace(SCENE, kv_store=True, request_store=SCENE.groups[0].ranks[0])
            layout = replace(scene, groups=scene.groups[:1], waits_for_launch=True) if drill.single else scene
            assert isinstance(aim(fault, layout, drill.limits.groups), Hit), drill.name
