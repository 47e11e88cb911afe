"""Replicas spread again after maintenance, and do no harm by it."""

from collections import Counter
from dataclasses import replace

import pytest

from infctl.domain.operations.planner.actions import Create, Drain
from infctl.domain.operations.planner.cluster import DrainedBy, ModelUse
from infctl.domain.operations.planner.spec import SPREAD_AFTER, Autoscale
from infctl.domain.operations.planner.timers import Memory
from tests.support.fakes.model_cluster import TICK, ModelCluster, node, role

HOUR = 3600


def spread(cluster: ModelCluster) -> dict[str, int]:
    return dict(Counter(name for group in cluster.groups.values() if group.pool == "chat" for name in group.nodes))


def after_maintenance(replicas: int = 2, gpus: int = 2, **settings) -> ModelCluster:
    """Return two hosts, of which `b` has just been drained, rebooted and undrained."""
    cluster = ModelCluster(node("a", gpus), node("b", gpus))
    cluster.apply("v1", role(replicas))
    cluster.run(30).drain_node("b")
    cluster.run(60).set_node("b", alive=False)
    cluster.run(120).set_node("b", alive=True)
    cluster.drain_node("b", False)
    assert spread(cluster) == {"a": replicas}
    cluster.apply("v1", role(replicas), **settings)
    cluster.load_ticks = 24
    return cluster


def during_a_move(**settings) -> ModelCluster:
    cluster = after_maintenance(**settings).run(SPREAD_AFTER + 70)
    assert [group.phase for group in cluster.on("b")] == ["loading"]
    return cluster


@pytest.mark.parametrize("replicas", [2, 3, 6])
def test_replicas_spread_again_one_at_a_time_and_then_stay(replicas):
    cluster = after_maintenance(replicas, gpus=6)
    assert not cluster.run(SPREAD_AFTER - TICK).log
    cluster.run(HOUR)
    assert spread(cluster) == {"a": replicas - replicas // 2, "b": replicas // 2}
    assert len(cluster.did(Create)) == replicas // 2
    assert (cluster.fewest_ready, cluster.most_groups) == (replicas, replicas + 1)


def test_the_pool_stays_complete_and_says_what_moves():
    status = during_a_move().status
    assert status.state == "complete"
    assert status.message == "2 of 2 groups ready; replacing group/chat-0: it moves to node/b, to spread the replicas"


@pytest.mark.parametrize(
    "obstacle",
    [
        lambda cluster: cluster.apply("v1", role(2), disruptions=0),
        lambda cluster: cluster.control(paused=True),
        lambda cluster: cluster.set_node("b", cordoned=True),
        lambda cluster: cluster.apply("v1", role(2, gpus=["GPU-a-0", "GPU-a-1"])),
        lambda cluster: [cluster.set_gpu("b", index, occupied="a notebook") for index in (0, 1)],
        lambda cluster: cluster.set_group("chat-0", ready=False, drained_by=DrainedBy.OPERATOR),
    ],
    ids=["no budget", "paused", "cordoned", "placement", "no room", "degraded"],
)
def test_nothing_moves_against_an_obstacle(obstacle):
    cluster = after_maintenance()
    obstacle(cluster)
    assert not cluster.run(1200).log
    assert not cluster.status.roles["unified"].unplaced


def test_zones_come_before_nodes():
    cluster = ModelCluster(node("a", rack="1"), node("b", rack="1"))
    cluster.apply("v1", role(2, spread_by="rack"))
    cluster.run(30).nodes.update(c=node("c", rack="1"), d=node("d", rack="2"))
    assert spread(cluster.run(1200)) in ({"a": 1, "d": 1}, {"b": 1, "d": 1})
    assert len(cluster.did(Drain)) == 1


def test_the_old_replica_serves_until_a_crashed_peer_is_back():
    cluster = during_a_move()
    cluster.load_ticks = 60
    cluster.run(200).set_group("chat-2", ready=False, phase="failed")
    cluster.run(TICK).set_group("chat-2", phase="backoff", restarts=1)
    while not all(group.ready for group in cluster.on("b")):
        assert cluster.run(TICK).groups["chat-0"].ready
    assert cluster.run(600).fewest_ready == 2


def test_a_host_on_which_replicas_fail_is_tried_ever_less_often():
    cluster = after_maintenance()
    cluster.bad_hosts = {"b"}
    for _ in range(int(2 * HOUR / TICK)):
        assert cluster.run(TICK).status.state != "failed"
    assert len(cluster.did(Create)) == 3
    assert (cluster.fewest_ready, spread(cluster)) == (2, {"a": 2})


def test_a_flapping_host_soon_gets_no_more_replicas():
    cluster = after_maintenance()
    for _ in range(8):
        cluster.run(900).set_node("b", alive=False)
        cluster.run(240).set_node("b", alive=True)
    assert sum(isinstance(step, Create) and step.hosts[0].node == "b" for step in cluster.log) == 1


@pytest.mark.parametrize(("ranks", "expected"), [(2, {"a": 2}), (1, {"a": 1, "b": 1})])
def test_room_that_a_sleeping_pool_needs_stays_free(ranks, expected):
    cluster = after_maintenance()
    cluster.apply("s1", role(0, ranks, autoscale=Autoscale(0, 1)), name="sleeper", min_ready=0)
    cluster.pools["sleeper"] = replace(cluster.pools["sleeper"], use=ModelUse())
    assert spread(cluster.run(1200)) == expected


def test_a_move_gives_way_to_a_pool_that_needs_its_gpus():
    cluster = during_a_move()
    cluster.apply("l1", role(1, 2), name="large")
    cluster.run(30)
    assert [group.pool for group in cluster.on("b")] == ["large"]
    assert "pool/large needs the GPUs" in next(step.reason for step in cluster.log if isinstance(step, Drain))
    assert cluster.run(1200).did(Create) == ["large-0"]


def test_a_new_controller_stops_nothing_that_serves():
    cluster = during_a_move()
    cluster.memory = Memory()
    assert (spread(cluster.run(900)), cluster.fewest_ready) == ({"a": 1, "b": 1}, 2)
