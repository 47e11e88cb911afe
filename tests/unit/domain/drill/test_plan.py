"""Drill planning: target selection, refusals and abort conditions."""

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
    draw_faults,
)


def process(pid: int, title: str = "p") -> Process:
    return Process(title, pid, 7)


def group(name: str, streams: int, *, ready: bool = True) -> Group:
    ranks = (process(2, "rank-0"), process(3, "rank-1"))
    gpus = (Gpu(f"{name}-0", "n1", "18"), Gpu(f"{name}-1", "n1", "2a"))
    processes = (process(1, "main"), *ranks)
    lines = (f"to {name}",)
    return Group(name, f"{name}-1", ready, streams, ranks, processes, gpus, f"n{name}", lines, replica=True)


LAYOUT = ClusterLayout(
    groups=(group("a", 1), group("b", 5)),
    gateways=(Gateway("g1", process(10), 4, ("g1 to etcd",)), Gateway("g2", process(11), 1, ("g2 to etcd",))),
    etcd=(process(20, "etcd-1"), process(21, "etcd-2"), process(22, "etcd-3")),
    daemon=process(30),
    nodes=tuple(Node(name, process(30 + n), (f"{name} to etcd",)) for n, name in enumerate(("na", "nb"))),
    allows=True,
    pool=Pool("p"),
)


def plan_hit(fault: Fault, layout: ClusterLayout = LAYOUT) -> Hit:
    hit = aim(fault, layout, 1)
    assert isinstance(hit, Hit), hit
    return hit


def refusal(fault: Fault, layout: ClusterLayout, max_groups: int = 1) -> str:
    refused = aim(fault, layout, max_groups)
    assert isinstance(refused, PlanRefusal), refused
    return refused.why


def test_kill_rank_targets_busiest_group() -> None:
    hit = plan_hit(Fault(Act.KILL, Part.RANK))
    assert (hit.groups, hit.launches, hit.processes) == (("b",), ("b-1",), (process(3, "rank-1"),))
    assert (hit.moves, hit.undo) == (True, Undo.NOTHING)


def test_xid_79_is_injected_by_the_daemon() -> None:
    hit = plan_hit(Fault(Act.XID_79, Part.GPU, lasts=5.0))
    assert (hit.launches, hit.moves) == (("b-1",), True)
    assert hit.order == DaemonFault(DaemonFaultKind.XID_79, "gpu/b-1", "n1", "2a", seconds=5.0)
    assert hit.undo is Undo.BY_ITSELF


def test_xid_79_needs_policy_and_monitored_gpu() -> None:
    fault = Fault(Act.XID_79, Part.GPU, lasts=5.0)
    assert "policy" in refusal(fault, replace(LAYOUT, allows=False))
    blind = tuple(replace(group, gpus=()) for group in LAYOUT.groups)
    assert "no GPU of group/b is monitored" in refusal(fault, replace(LAYOUT, groups=blind))


def test_network_cut_names_links_and_direction() -> None:
    requests = plan_hit(Fault(Act.CUT, Part.TO_WORKER))
    answers = plan_hit(Fault(Act.CUT, Part.FROM_WORKER))
    assert (requests.lines, requests.ways) == (("to b",), ("up",))
    assert (answers.lines, answers.ways) == (("to b",), ("down",))
    etcd_cut = plan_hit(Fault(Act.CUT, Part.WORKER_ETCD))
    assert (etcd_cut.lines, etcd_cut.unlisted) == (("nb to etcd",), ("b",))
    assert plan_hit(Fault(Act.CUT, Part.GATEWAY_ETCD)).lines == ("g1 to etcd",)
    assert {hit.undo for hit in (requests, answers)} == {Undo.MEND}
    assert not (requests.launches or requests.processes), "nothing is restarted for it"


def test_host_cut_includes_daemon_engines_and_links() -> None:
    hit = plan_hit(Fault(Act.CUT, Part.HOST))
    assert hit.processes == (process(31), *group("b", 5).processes)
    assert (hit.launches, hit.lines, hit.undo) == (("b-1",), ("nb to etcd", "to b"), Undo.POWER)
    together = tuple(replace(group, node="nb") for group in LAYOUT.groups)
    assert "every group runs on node/nb" in refusal(Fault(Act.CUT, Part.HOST), replace(LAYOUT, groups=together))


def test_cut_without_links_is_refused_with_hint() -> None:
    plain = replace(LAYOUT, groups=tuple(replace(group, lines=()) for group in LAYOUT.groups))
    refused = aim(Fault(Act.CUT, Part.TO_WORKER), plain, 1)
    assert isinstance(refused, PlanRefusal)
    assert "--fresh" in refused.hint


def test_live_cluster_allows_only_daemon_faults() -> None:
    live = replace(LAYOUT, live=True, groups=tuple(replace(group, ranks=(), processes=()) for group in LAYOUT.groups))
    hit = plan_hit(Fault(Act.KILL, Part.RANK), live)
    assert (hit.processes, hit.launches) == ((), ("b-1",))
    assert hit.order == DaemonFault(DaemonFaultKind.KILL_RANK, "group/b", "nb", launch="b-1")
    for fault in (Fault(Act.KILL, Part.GATEWAY), Fault(Act.FREEZE, Part.ETCD), Fault(Act.BURST, Part.CLIENTS)):
        assert "disposable cluster" in refusal(fault, live)
    assert "policy" in refusal(Fault(Act.KILL, Part.RANK), replace(live, allows=False))


def test_rollout_needs_settled_templated_pool() -> None:
    rollout = Fault(Act.RESTART, Part.REPLICAS)
    mixed = replace(LAYOUT, live=True, groups=(*LAYOUT.groups, replace(group("c", 9), replica=False)))
    assert plan_hit(rollout, mixed).launches == ("a-1", "b-1")
    assert "template" in refusal(rollout, replace(LAYOUT, pool=None))
    assert "has not rolled out" in refusal(rollout, replace(LAYOUT, pool=Pool("p", settled=False)))
    assert "would wait" in refusal(rollout, replace(LAYOUT, pool=Pool("p", waits=True)))
    assert "policy" in refusal(rollout, replace(mixed, allows=False))


def test_kill_host_needs_disposable_cluster() -> None:
    lost = plan_hit(fault := Fault(Act.KILL, Part.HOST))
    assert (lost.processes, lost.launches, lost.undo) == ((process(31), *group("b", 5).processes), ("b-1",), Undo.START)
    assert "disposable cluster" in refusal(fault, replace(LAYOUT, live=True))


def test_idle_target_has_fewest_streams() -> None:
    hit = plan_hit(Fault(Act.KILL, Part.WORKER, Which.IDLE))
    assert (hit.groups, len(hit.processes), hit.moves) == (("a",), 3, False)


def test_undo_matches_the_fault() -> None:
    assert plan_hit(Fault(Act.FREEZE, Part.RANK)).undo is Undo.THAW
    assert plan_hit(Fault(Act.FREEZE, Part.GATEWAY)).undo is Undo.THAW
    assert plan_hit(Fault(Act.KILL, Part.GATEWAY)).undo is Undo.START
    assert plan_hit(Fault(Act.KILL, Part.DAEMON)).undo is Undo.START
    assert plan_hit(Fault(Act.KILL, Part.ETCD)).undo is Undo.START


def test_only_daemon_kill_renews_endpoints() -> None:
    """Those of the old one outlive it by a lease: that they are there says nothing of the next."""
    assert plan_hit(Fault(Act.KILL, Part.DAEMON)).renews
    assert not plan_hit(Fault(Act.FULL_DISK, Part.DAEMON)).renews
    assert not plan_hit(Fault(Act.KILL, Part.GATEWAY)).renews


def test_fault_without_failover_is_refused() -> None:
    alone = ClusterLayout((group("a", 1), group("b", 0, ready=False)), LAYOUT.gateways[:1], LAYOUT.etcd[:1])
    assert "exceed the drill's limit" in refusal(Fault(Act.KILL, Part.RANK), alone)
    assert "no other group" in refusal(Fault(Act.KILL, Part.RANK), alone, max_groups=2)
    assert "no other gateway" in refusal(Fault(Act.KILL, Part.GATEWAY), alone)
    assert "quorum" in refusal(Fault(Act.KILL, Part.ETCD), alone)
    assert "no node daemon" in refusal(Fault(Act.KILL, Part.DAEMON), alone)


def test_seed_determines_drawn_faults() -> None:
    faults = tuple(Fault(Act.KILL, Part.RANK, after=float(n)) for n in range(5))
    drill = Drill("x", "x", "x", faults, draw=2)
    assert draw_faults(drill, 7) == draw_faults(drill, 7)
    pairs = {draw_faults(drill, seed) for seed in range(20)}
    assert len(pairs) == 20
    assert all(len(set(pair)) == 2 for pair in pairs)


@pytest.mark.parametrize(
    ("state", "why"),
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
def test_abort_conditions(state: DrillState, why: str) -> None:
    reason = stop(Limits(groups=1, seconds=10.0), state)
    assert bool(reason) == bool(why)
    assert why in reason


_HALVES = [replace(g, name=f"{role}-{g.name}", role=role) for role in ("prefill", "decode") for g in LAYOUT.groups[:2]]
PAIRS = replace(LAYOUT, paired=True, groups=tuple(_HALVES))


def test_a_drill_on_pairs_leaves_a_group_of_each_role():
    lone = replace(PAIRS, groups=PAIRS.groups[1:])
    assert isinstance(aim(Fault(Act.KILL, Part.PREFILL), lone, 1), PlanRefusal)
    assert aim(Fault(Act.KILL, Part.DECODE), lone, 1).groups[0].startswith("decode")


def test_every_shipped_drill_can_be_planned() -> None:
    for drill in shipped().values():
        for fault in drill.faults:
            full_layout = (
                PAIRS if drill.paired else replace(LAYOUT, kv_store=True, request_store=LAYOUT.groups[0].ranks[0])
            )
            layout = (
                replace(full_layout, groups=full_layout.groups[:1], waits_for_launch=True)
                if drill.single
                else full_layout
            )
            assert isinstance(aim(fault, layout, drill.limits.groups), Hit), drill.name
