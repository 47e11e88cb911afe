"""Where the planner puts groups, and what it says about those that fit nowhere."""

from collections import Counter
from dataclasses import replace

import pytest

from infctl.domain.operations.planner.actions import Create, Drain
from infctl.domain.operations.planner.cluster import Cluster, Gpu, Group, Host, Node
from infctl.domain.operations.planner.placement import MAX_REASONS
from infctl.domain.operations.planner.plan import plan
from infctl.domain.operations.planner.timers import Memory
from tests.support.fakes.model_cluster import ModelCluster, Template, node, role


def placed(cluster: ModelCluster) -> list[list[tuple[str, list[str]]]]:
    """Run the first plans, and return each new group's hosts with the indexes of their GPUs."""
    for _ in range(2):
        result = cluster.plan()
        cluster.store(result)
        cluster.execute(result.actions)
    groups = [group for group in cluster.groups.values() if group.template_hash]
    return [[(host.node, [gpu.rpartition("-")[2] for gpu in host.gpus]) for host in group.hosts] for group in groups]


def test_groups_spread_over_the_label_and_then_over_nodes():
    cluster = ModelCluster(node("a", rack="1"), node("b", rack="1"), node("c", rack="1"), node("d", 4, rack="2"))
    cluster.apply("v1", role(6, spread_by="rack"))
    assert Counter(hosts[0][0] for hosts in placed(cluster)) == {"a": 1, "b": 1, "c": 1, "d": 3}
    assert sorted(cluster.groups) == [f"chat-{n}" for n in range(6)]


def test_a_small_group_leaves_an_empty_node_to_a_large_one():
    cluster = ModelCluster(node("a", 8), node("b", 2))
    cluster.apply("v1", role(1))
    cluster.apply("v1", role(1, ranks=8), name="large")
    assert {group.pool: group.nodes for group in cluster.run(10).groups.values()} == {"chat": ("b",), "large": ("a",)}


def test_a_group_across_hosts_gets_all_its_ranks_or_none():
    cluster = ModelCluster(node("a", 4), node("b", 4), node("c", 4))
    cluster.apply("v1", role(2, ranks=8, hosts=2))
    assert placed(cluster) == [[("a", list("0123")), ("b", list("0123"))]]
    assert cluster.status.roles["unified"].unplaced == 1
    assert cluster.status.roles["unified"].why_unplaced["c"] == "has room, but a group needs 2 such nodes"


def test_a_group_across_hosts_stays_in_one_zone_if_it_can():
    cluster = ModelCluster(*(node(name, 1, rack=rack) for name, rack in zip("abcdef", "121234", strict=True)))
    cluster.apply("v1", role(3, ranks=2, hosts=2, spread_by="rack"))
    assert [{name for name, _ in hosts} for hosts in placed(cluster)] == [{"a", "c"}, {"b", "d"}, {"e", "f"}]


def test_an_aligned_block_of_gpus_is_preferred():
    cluster = ModelCluster(node("a", 8))
    cluster.set_gpu("a", 0, held=True)
    cluster.apply("v1", role(1, ranks=4))
    assert placed(cluster) == [[("a", list("4567"))]]


@pytest.mark.parametrize(
    ("gpus", "default_gpus"), [(["0"], 0), (["gpu-A-0"], 0), (["GPU-a-"], 0), (["0000:3b:00.0"], 0), ([], 1)]
)
def test_hand_written_group_reserves_its_gpu(gpus, default_gpus):
    cluster = ModelCluster(Node("a", gpus=[Gpu(0, "GPU-a-0", "0000:3b:00.0"), Gpu(1, "GPU-other-1")]))
    cluster.groups["chat-0"] = Group("chat-0", "chat", [Host("a", gpus)], default_gpus=default_gpus)
    cluster.apply("v1", role(2))
    assert placed(cluster) == [[("a", ["1"])]]
    assert set(cluster.groups) == {"chat-0", "chat-1"}


@pytest.mark.parametrize(
    "change", [{"groups": ["removed"]}, {"held": True}, {"state": "unknown"}, {"default_rank": -1}], ids=str
)
def test_a_gpu_that_is_busy_unhealthy_or_hidden_is_not_used(change):
    cluster = ModelCluster(node("a"))
    cluster.set_gpu("a", 0, **change)
    cluster.apply("v1", role(2))
    assert placed(cluster) == [[("a", ["1"])]]


def test_a_gpu_that_only_awaits_its_compute_check_is_used():
    cluster = ModelCluster(node("a", 1))
    cluster.set_gpu("a", 0, held=True, check_due=True)
    cluster.apply("v1", role(1))
    assert placed(cluster) == [[("a", ["0"])]]


def test_pools_in_one_plan_never_share_a_gpu():
    cluster = ModelCluster(node("a", 3))
    cluster.apply("v1", role(2))
    cluster.apply("v1", role(2), name="other")
    assert sorted(hosts[0][1] for hosts in placed(cluster)) == [["0"], ["1"], ["2"]]


def test_only_listed_gpus_are_used():
    cluster = ModelCluster(node("a", 4), node("cpu", 0))
    cluster.apply("v1", role(3, gpus=["3", "GPU-a-1", "1"]))
    assert placed(cluster) == [[("a", ["3"])], [("a", ["1"])]]


@pytest.mark.parametrize(("reported", "names"), [(0, ["0", "1"]), (1, ["MIG-0", "MIG-1"])])
def test_listed_devices_that_no_node_reports_are_given_out_once(reported, names):
    cluster = ModelCluster(node("a", reported))
    cluster.apply("v1", role(3, gpus=names))
    placed(cluster)
    assert placed(cluster) == [[("a", ["0"])], [("a", ["1"])]]


def test_groups_without_gpus_are_limited_only_by_max_per_node():
    cluster = ModelCluster(node("a", 0), node("b", 0))
    cluster.apply("v1", role(5, use_gpus=False, max_per_node=2))
    assert placed(cluster) == [[(name, [])] for name in "abab"]
    assert cluster.status.roles["unified"].why_unplaced["a"] == "has reached maxPerNode (2)"


def test_a_fixed_port_allows_one_group_on_a_node():
    cluster = ModelCluster(node("a"))
    cluster.apply("v1", replace(role(2), template=Template(port=31000)))
    assert len(placed(cluster)) == 1
    assert cluster.status.roles["unified"].why_unplaced == {"a": "port 31000 is in use by group/chat-0"}


def test_each_node_says_why_it_has_no_room():
    cluster = ModelCluster(*(node(name, tier="gpu") for name in "abcd"), node("e", 0, tier="gpu"), node("f"))
    cluster.set_node("a", alive=False)
    cluster.set_node("b", cordoned=True)
    cluster.drain_node("c")
    cluster.set_gpu("d", 1, held=True)
    cluster.apply("v1", role(1, ranks=2, selector={"tier": "gpu"}))
    assert placed(cluster) == []
    assert cluster.status.roles["unified"].why_unplaced == {
        "a": "its daemon is down",
        "b": "cordoned",
        "c": "drained",
        "d": "needs 2 GPUs: 1 free, 1 held or unhealthy",
        "e": "reports no GPUs; for groups that need none, set placement.useGpus to false",
        "f": "lacks the label tier=gpu",
    }
    assert cluster.status.message.startswith("no room for 1 group (")


def test_the_reasons_are_bounded_and_start_with_the_selected_nodes():
    cluster = ModelCluster(*(node(f"n{n}") for n in range(50)), node("z", tier="gpu"))
    cluster.apply("v1", role(1, ranks=4, selector={"tier": "gpu"}))
    placed(cluster)
    assert len(cluster.status.roles["unified"].why_unplaced) == MAX_REASONS
    assert cluster.status.message == "no room for 1 group (node/z: needs 4 GPUs: 2 free)"


def test_a_reserved_name_is_skipped():
    cluster = ModelCluster(node("a"))
    cluster.apply("v1", role(1))
    cluster.store(cluster.plan())
    snapshot = Cluster([node("a")], [], list(cluster.pools.values()), reserved_names={"chat-0"})
    assert [action.group for action in plan(snapshot, Memory(), 0.0).actions] == ["chat-1"]


@pytest.mark.parametrize(
    ("rule", "nodes"),
    [
        ({"gpu_model": "a100"}, "ab"),
        ({"gpu_model": "A10"}, "c"),
        ({"gpu_model": "A100 80GB"}, "b"),
        ({"min_gpu_memory": 40 * 2**30}, "ab"),
    ],
)
def test_gpu_model_and_memory(rule, nodes):
    cluster = ModelCluster(
        node("a", 1, "NVIDIA A100-SXM4-40GB", 40), node("b", 1, "NVIDIA A100 80GB PCIe"), node("c", 1, "NVIDIA A10", 24)
    )
    cluster.apply("v1", role(3, **rule))
    assert sorted(hosts[0][0] for hosts in placed(cluster)) == list(nodes)
    assert "1 of another model or size (NVIDIA A10" in str(cluster.status.roles["unified"].why_unplaced)


def test_groups_follow_a_changed_gpu_model():
    cluster = ModelCluster(node("a", 1, "A100"), node("b", 1, "H100"))
    cluster.apply("v1", role(1))
    cluster.run(30).apply("v1", role(1, gpu_model="H100"))
    assert [group.nodes for group in cluster.run(60).groups.values()] == [("b",)]
    assert cluster.fewest_ready == 1


def test_a_group_never_mixes_models_on_a_host():
    cluster = ModelCluster(node("a", 4, "H100"))
    cluster.set_gpu("a", 1, model="T4")
    cluster.apply("v1", role(2, ranks=2))
    assert placed(cluster) == [[("a", ["2", "3"])]]
    assert "needs 2 GPUs of one model" in cluster.status.message


def test_a_group_never_mixes_models_across_hosts():
    cluster = ModelCluster(node("a", 1, "H100"), node("b", 1, "A100"), node("c", 1, "H100"), node("d", 1, "B200"))
    cluster.apply("v1", role(2, ranks=2, hosts=2))
    assert placed(cluster) == [[("a", ["0"]), ("c", ["0"])]]


def test_a_waiting_group_leaves_a_gpu_that_another_program_took():
    cluster = ModelCluster(node("a", 2))
    cluster.apply("v1", role(1))
    assert placed(cluster) == [[("a", ["0"])]]
    cluster.set_gpu("a", 0, occupied="process 7 is still using it")
    assert [group.hosts[0].gpus for group in cluster.run(90).groups.values()] == [("GPU-a-1",)]


@pytest.mark.parametrize("hosts", [1, 2])
def test_small_groups_move_for_a_large_one_and_keep_serving(hosts):
    cluster = ModelCluster(node("a", 4), node("b", 4), node("c", 4))
    cluster.apply("v1", role(3))
    cluster.run(30).apply("v1", role(1, ranks=4 * hosts, hosts=hosts), name="large")
    cluster.run(300)
    assert {pool.status.state for pool in cluster.pools.values()} == {"complete"}
    assert (len(cluster.did(Drain)), cluster.fewest_ready) == (hosts, 3)
    assert not cluster.pools["large"].status.roles["unified"].moves


@pytest.mark.parametrize(("small", "settings"), [(role(2, max_per_node=1), {}), (role(2), {"disruptions": 0})])
def test_groups_that_cannot_move_are_left_alone(small, settings):
    cluster = ModelCluster(node("a", 4), node("b", 4))
    cluster.apply("v1", small, **settings)
    cluster.run(30).apply("v1", role(1, ranks=4), name="large")
    assert (cluster.run(300).did(Create, Drain), cluster.status.state) == ([], "complete")


def test_pool_that_never_fits_starves_no_other():
    cluster = ModelCluster(*(node(f"n{number}", 8) for number in range(40)))
    for number in range(5):
        cluster.apply("v1", role(40), name=f"small{number}")
    cluster.run(30).apply("v1", role(1, ranks=82, hosts=41), name="a")
    cluster.apply("v1", role(1, ranks=8), name="b")
    assert cluster.run(120).pools["b"].status.state == "complete"


def swapping(replicas, **settings):
    """Return a cluster in which chat has all H100s, and must swap with another pool before "late" fits."""
    cluster = ModelCluster(node("a", 2, "A100"), *(node(f"h{number}", 2, "H100") for number in range(replicas)))
    cluster.apply("v1", role(1), name="small")
    cluster.run(30).apply("v1", role(replicas, ranks=2), **settings)
    cluster.run(30).apply("v1", role(1, gpu_model="H100"), name="late")
    return cluster


def test_swap_survives_long_loads_and_new_leaders():
    cluster = swapping(2)
    cluster.load_ticks = 360
    for _ in range(45):
        cluster.run(100).memory = Memory()
        assert {"chat", "small"} <= {group.pool for group in cluster.ready()}
    assert (len(cluster.ready()), len(cluster.did(Drain))) == (4, 2)


@pytest.mark.parametrize(("replicas", "settings"), [(1, {}), (2, {"min_ready": 2}), (2, {"max_unavailable": 0})])
def test_swap_beyond_the_limits_waits_and_reserves_nothing(replicas, settings):
    cluster = swapping(replicas, **settings).run(300)
    assert cluster.did(Drain) == []
    assert "infctl drain group/" in cluster.pools["late"].status.hint
    cluster.apply("v1", role(1), name="other")
    assert cluster.run(120).pools["other"].status.state == "complete"
    assert "infctl drain" not in cluster.pools["late"].status.hint
