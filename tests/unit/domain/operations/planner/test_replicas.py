"""How the planner keeps a pool's groups running through scaling, faults and drains."""

from dataclasses import replace

import pytest

from infctl.domain.operations.planner.actions import Create, Drain, Fence, Remove, Update
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Group, Host, Load
from infctl.domain.operations.planner.plan import plan
from infctl.domain.operations.planner.spec import Autoscale, RoleSpec
from infctl.domain.operations.planner.timers import Memory
from infctl.domain.routing.blame.poison import PoisonCounts
from tests.support.fakes.model_cluster import ModelCluster, Template, node, role


def running(spec: RoleSpec, nodes: str = "abc", gpus: int = 1, **settings) -> ModelCluster:
    cluster = ModelCluster(*(node(name, gpus) for name in nodes))
    cluster.apply("v1", spec, **settings)
    cluster.run(20).apply("v1", spec, **settings)
    assert cluster.status.state == "complete"
    return cluster


def steps(cluster: ModelCluster) -> list[tuple[type, str]]:
    return [(type(action), action.group) for action in cluster.log]


def test_scale_down_is_sequential_and_keeps_spread():
    cluster = running(role(6), "ab", 3)
    cluster.apply("v1", role(2))
    assert len(cluster.run(10).did(Drain)) == 1
    cluster.run(60)
    assert cluster.did(Remove) == cluster.did(Drain)
    assert [len(cluster.on(name)) for name in "ab"] == [1, 1]
    assert cluster.status.state == "complete"


def test_scale_down_messages():
    cluster = running(role(3))
    cluster.apply("v1", role(1))
    assert {cluster.run(5).status.message for _ in range(8)} == {
        "3 groups ready, 1 wanted; 2 groups left to remove",
        "2 groups ready, 1 wanted; draining group/chat-2",
        "1 of 1 group ready; draining group/chat-1",
        "1 of 1 group ready",
    }


def test_scaling_down_takes_a_group_that_does_not_serve_first():
    cluster = running(role(3))
    cluster.set_group("chat-0", ready=False, phase="failed")
    cluster.apply("v1", role(2))
    assert cluster.run(30).did(Remove) == ["chat-0"]


def test_only_a_count_below_min_ready_lifts_it():
    cluster = running(role(2))
    cluster.apply("v1", role(0))
    assert [action.below_min for action in cluster.run(30).log if isinstance(action, Drain)] == [False, True]
    assert (cluster.groups, cluster.status.state) == ({}, "complete")


def test_pool_deletion_spares_hand_written_groups():
    cluster = running(role(2))
    cluster.groups["mine"] = Group("mine", "chat", [Host("c")])
    unreadable = Cluster(list(cluster.nodes.values()), list(cluster.groups.values()), unreadable_pools={"chat"})
    assert plan(unreadable, Memory(), 0.0).actions == ()
    del cluster.pools["chat"]
    assert list(cluster.run(30).groups) == ["mine"]


def test_restart_and_drain_settings_change_in_place():
    cluster = running(role(2))
    cluster.apply("v1", replace(role(2), template=Template(drain="faster")))
    assert steps(cluster.run(30)) == [(Update, "chat-0"), (Update, "chat-1")]


def test_a_daemon_restart_replaces_nothing():
    cluster = running(role(2))
    cluster.set_node("a", alive=False)
    assert "the daemon of node/a is down" in cluster.run(55).status.message
    cluster.set_node("a", alive=True)
    assert cluster.run(120).log == []


def test_the_grace_starts_again_after_a_gap_between_plans():
    cluster = running(role(2))
    cluster.set_node("a", alive=False)
    cluster.run(50).now += 3600
    assert cluster.run(50).log == []


def test_a_lost_group_is_fenced_then_replaced_then_removed():
    cluster = running(role(2))
    cluster.set_node("a", alive=False)
    assert steps(cluster.run(120)) == [(Fence, "chat-0"), (Create, "chat-2"), (Remove, "chat-0")]
    assert cluster.status.state == "complete"


def test_a_lost_group_that_answers_serves_until_it_is_replaced():
    cluster = running(role(2))
    cluster.set_node("a", alive=False)
    cluster.set_group("chat-0", is_answering=True)
    assert steps(cluster.run(120)) == [(Create, "chat-2"), (Remove, "chat-0")]


@pytest.mark.parametrize("end", ["silence", "cordon"])
def test_a_lost_group_that_answers_is_fenced_only_later(end):
    cluster = running(role(3))
    cluster.set_node("a", alive=False)
    cluster.set_group("chat-0", is_answering=True)
    assert steps(cluster.run(600)) == []
    if end == "silence":
        cluster.set_group("chat-0", is_answering=False)
    else:
        cluster.set_node("a", cordoned=True)
    assert steps(cluster.run(5)) == [(Fence, "chat-0")]


def test_a_new_leader_keeps_the_replacement_that_is_still_loading():
    cluster = running(role(2))
    cluster.set_node("a", alive=False)
    cluster.load_ticks = 30
    cluster.run(80).memory = Memory()
    assert steps(cluster.run(200)) == [(Fence, "chat-0"), (Create, "chat-2"), (Remove, "chat-0")]


def test_lost_group_without_room_is_kept():
    cluster = running(role(3))
    cluster.set_node("a", alive=False)
    assert cluster.run(120).status.roles["unified"].unplaced == 1
    cluster.set_node("a", alive=True)
    assert steps(cluster.run(30)) == [(Fence, "chat-0")]
    assert cluster.status.state == "complete"


@pytest.mark.parametrize("lost", ["a", "b"])
def test_replacement_reuses_surviving_host(lost):
    cluster = running(role(1, ranks=2, hosts=2))
    cluster.set_node(lost, alive=False)
    (group,) = cluster.run(150).groups.values()
    assert group.ready
    assert {host.node for host in group.hosts} == set("abc") - {lost}


def without_two_of_five_nodes():
    cluster = running(role(3), "abcde")
    for name in "ab":
        cluster.set_node(name, alive=False)
    return cluster


def test_many_missing_nodes_are_lost_after_an_hour():
    cluster = without_two_of_five_nodes()
    assert cluster.run(3500).did(Fence, Drain, Remove) == []
    assert (len(cluster.run(300).groups), cluster.blocked, cluster.status.state) == (3, "", "complete")
    assert len(cluster.did(Create)) == 2


def test_nodes_that_return_one_by_one_are_not_fenced():
    cluster = without_two_of_five_nodes().run(600)
    for name in "ab":
        cluster.set_node(name, alive=True)
        cluster.run(30)
    assert (len(cluster.run(60).groups), cluster.did(Fence), cluster.status.state) == (3, [], "complete")


def test_new_leader_keeps_the_replacements_of_many_missing_nodes():
    cluster = without_two_of_five_nodes().run(600)
    cluster.memory = Memory()
    assert steps(cluster.run(600)) == [(Create, "chat-3"), (Create, "chat-4")]


def test_many_missing_nodes_are_replaced_slowly_and_removed_once_cordoned():
    cluster = without_two_of_five_nodes()
    assert cluster.run(55).log == []
    assert steps(cluster.run(25)) == [(Create, "chat-3")]
    assert steps(cluster.run(600)) == [(Create, "chat-3"), (Create, "chat-4")]
    assert "2 of 5 nodes are missing" in cluster.blocked
    assert "infctl cordon" in cluster.status.message
    for name in "ab":
        cluster.set_node(name, cordoned=True)
    assert (len(cluster.run(120).ready()), cluster.blocked, cluster.status.state) == (3, "", "complete")


def test_nodes_lost_one_after_the_other_do_not_block():
    cluster = running(role(3))
    for name in "ab":
        cluster.set_node(name, alive=False)
        cluster.run(100)
    assert (cluster.blocked, cluster.did(Fence)) == ("", ["chat-0", "chat-1"])


def test_node_drain_replaces_group_if_there_is_room():
    cluster = running(role(2))
    cluster.drain_node("a")
    assert steps(cluster.run(5)) == [(Create, "chat-2")]
    assert cluster.run(30).did(Remove) == ["chat-0"]
    cluster.drain_node("b")
    cluster.run(60).drain_node("b", False)
    assert {group.name for group in cluster.run(30).ready()} == {"chat-1", "chat-2"}


def test_group_leaves_held_gpu_after_delay():
    cluster = running(role(1, ranks=2), "a", 3)
    cluster.set_gpu("a", 0, held=True)
    assert cluster.run(20).log == []
    (group,) = cluster.run(60).groups.values()
    assert group.ready
    assert group.hosts[0].gpus == ("GPU-a-1", "GPU-a-2")


def test_groups_follow_a_new_selector_only_where_there_is_room():
    cluster = running(role(2))
    cluster.set_node("c", labels={"tier": "new"})
    cluster.apply("v1", role(2, selector={"tier": "new"}))
    cluster.run(120)
    assert (len(cluster.on("c")), len(cluster.groups), cluster.fewest_ready) == (1, 2, 2)


def test_operator_drained_group_keeps_its_place():
    cluster = running(role(2))
    cluster.set_group("chat-0", drained_by=DrainedBy.OPERATOR, ready=False)
    assert cluster.run(600).log == []
    assert cluster.status.hint == "`infctl undrain group/chat-0` starts it again"
    cluster.apply("v2", role(2))
    assert (cluster.run(120).versions(), cluster.status.state) == ({"v1": 1, "v2": 1}, "complete")
    cluster.set_group("chat-0", drained_by=DrainedBy.NOBODY, stopped=False)
    assert cluster.run(120).versions() == {"v2": 2}


def test_a_failed_group_is_replaced_on_another_host():
    cluster = running(role(2))
    cluster.set_group("chat-0", ready=False, phase="failed", message="canary-failed")
    assert steps(cluster.run(100)) == [(Create, "chat-2"), (Drain, "chat-0"), (Remove, "chat-0")]


def test_all_failed_groups_wait_for_retry():
    cluster = running(role(2), "ab")
    for name in list(cluster.groups):
        cluster.set_group(name, ready=False, phase="failed")
    assert cluster.run(900).log == []
    cluster.control(retries=1)
    assert (len(cluster.run(60).ready()), cluster.status.state) == (2, "complete")


def test_bad_host_backs_off():
    cluster = running(role(1), "ab")
    cluster.bad_hosts = {"b"}
    cluster.apply("v1", role(2))
    assert [len(cluster.run(seconds).did(Create)) for seconds in (250, 600, 1200, 2400)] == [1, 2, 3, 4]
    assert cluster.status.state == "failed"
    cluster.bad_hosts = set()
    assert cluster.run(3600).status.state == "complete"


def test_a_host_that_backs_off_is_used_if_no_other_is_left():
    cluster = running(role(1), "ab")
    (first,) = cluster.ready()[0].nodes
    cluster.bad_hosts = {first}
    cluster.set_group(cluster.ready()[0].name, ready=False, phase="failed")
    (second,) = cluster.run(60).ready()[0].nodes
    assert second != first and cluster.status.host_failures[0].backing_off
    cluster.bad_hosts = set()
    cluster.drain_node(second)
    assert [group.nodes for group in cluster.run(60).ready()] == [(first,)]
    assert not cluster.status.host_failures


def test_a_template_that_works_nowhere_tries_more_hosts_after_an_hour():
    cluster = ModelCluster(*(node(name) for name in "abcdef"))
    cluster.apply("broken", role(1))
    assert (len(cluster.run(3000).did(Create)), cluster.status.state) == (3, "failed")
    assert (len(cluster.run(3000).did(Create)), cluster.status.state) == (5, "failed")


@pytest.mark.parametrize(("incarnation", "seconds"), [("", 400), ("restarted", 60)])
def test_verdicts_on_a_template_that_has_served_expire(incarnation, seconds):
    cluster = running(role(1), "ab")
    cluster.bad_hosts = {"a", "b"}
    cluster.set_group(cluster.ready()[0].name, ready=False, phase="failed")
    assert not cluster.run(100).ready()
    cluster.bad_hosts = {"b"}
    cluster.set_node("a", incarnation=incarnation)
    assert [group.nodes for group in cluster.run(seconds).ready()] == [("a",)]


@pytest.mark.parametrize("peer_recovers", [False, True])
def test_groups_that_fail_together_stay_for_a_while(peer_recovers):
    cluster = running(role(2), "abcd")
    first, second = cluster.groups
    for name in (first, second):
        cluster.set_group(name, ready=False, phase="failed")
    assert not cluster.run(120).status.host_failures
    if peer_recovers:
        cluster.set_group(first, phase="loading")
        assert not cluster.run(60).status.host_failures
        cluster.set_group(second, restarts=1)
    assert len(cluster.run(60 if peer_recovers else 600).ready()) == 2


@pytest.mark.parametrize("suspects", [0, 1])
def test_a_host_is_not_blamed_at_once_while_requests_are_suspected(suspects):
    cluster = running(role(2), "abc")
    cluster.pools["chat"] = replace(cluster.pools["chat"], poison=PoisonCounts(suspects))
    cluster.set_group(cluster.ready()[0].name, ready=False, phase="failed")
    assert bool(cluster.run(60).status.host_failures) == (not suspects)
    assert len(cluster.run(90).ready()) == 2


@pytest.mark.parametrize("suspects", [0, 1])
def test_trials_that_crash_each_new_launch_blame_no_host(suspects):
    """Each launch is ready too briefly for the controller to see it."""
    cluster = running(role(2), "abc")
    cluster.pools["chat"] = replace(cluster.pools["chat"], poison=PoisonCounts(suspects))
    cluster.load_ticks = 1000
    for restarts in range(4):
        cluster.set_group("chat-0", ready=False, phase="loading", restarts=restarts)
        cluster.run(10)
    assert bool(cluster.run(200).status.host_failures) == (not suspects)


def test_a_new_leader_still_avoids_a_bad_host():
    cluster = running(role(1), "ab", 4)
    cluster.bad_hosts = {"b"}
    cluster.apply("v1", role(2))
    cluster.run(600).memory = Memory()
    cluster.apply("v1", role(4))
    assert (len(cluster.run(60).did(Create)), len(cluster.on("a"))) == (2, 4)


def test_a_group_that_its_daemon_keeps_waiting_moves():
    cluster = running(role(1), "ab")
    cluster.load_ticks = 100
    cluster.set_group("chat-0", ready=False, phase="claiming", message="its NVLink fabric is not complete")
    assert cluster.run(250).log == []
    assert len(cluster.run(100).on("b")) == 1


def test_a_spare_that_has_taken_over_stays_in_service():
    cluster = running(role(2, spares=1), "abcd")
    assert cluster.status.roles["unified"].spares == ["chat-2"]
    cluster.set_node("a", alive=False)
    assert cluster.run(120).status.roles["unified"].spares == ["chat-3"]


@pytest.mark.parametrize(
    ("spec", "settings"),
    [
        (role(-1), {}),
        (role(2, spares=-1), {}),
        (role(2, ranks=3, hosts=2), {}),
        (role(2, hosts=0), {}),
        (role(2, autoscale=Autoscale(3, 2)), {}),
        (role(2), {"max_surge": 0, "max_unavailable": 0}),
        (role(2), {"canary": -1}),
        (role(2), {"min_healthy": float("nan")}),
        ({"prefill": role(1)}, {}),
    ],
)
def test_an_impossible_spec_changes_nothing(spec, settings):
    cluster = running(role(2))
    cluster.apply("v2", spec, **settings)
    assert (cluster.run(60).log, cluster.status.state) == ([], "failed")
    assert cluster.status.message.startswith("invalid spec: ")
    cluster.apply("v1", role(2))
    assert (cluster.run(10).log, cluster.status.state) == ([], "complete")


def autoscaled(replicas: int, gpus: int = 8, **rules) -> ModelCluster:
    return running(role(replicas, autoscale=Autoscale(**{"min": 1, "max": 6, **rules})), "a", gpus)


@pytest.mark.parametrize("load", [Load(waiting=3), Load(kv_usage=0.9)])
def test_lasting_pressure_adds_groups_up_to_the_maximum(load):
    cluster = autoscaled(2)
    cluster.load = lambda group: load
    assert len(cluster.run(10).groups) == 2
    assert len(cluster.run(300).groups) == 6


def test_autoscaling_waits_for_loads_and_respects_capacity():
    cluster = autoscaled(2, gpus=5)
    cluster.pools["chat"] = replace(cluster.pools["chat"], queued=1000)
    cluster.load_ticks = 40
    assert len(cluster.run(150).groups) == 4
    assert (cluster.run(500).status.roles["unified"].desired, cluster.status.state) == (5, "complete")


def test_an_idle_pool_shrinks_slowly_to_two_groups():
    cluster = autoscaled(4)
    assert [len(cluster.run(seconds).groups) for seconds in (250, 100, 300, 900)] == [4, 3, 2, 2]


@pytest.mark.parametrize(
    "load", [Load(streams=3), Load(kv_usage=0.4), Load(streams=1, tokens=8000, prefill_tokens_per_s=1000)]
)
def test_autoscaling_keeps_enough_groups_to_survive_the_loss_of_one(load):
    cluster = autoscaled(3)
    cluster.load = lambda group: load
    assert cluster.run(900).log == []


def test_without_a_report_from_a_gateway_the_count_stays():
    cluster = autoscaled(4)
    cluster.pools["chat"] = replace(cluster.pools["chat"], queued=None)
    assert cluster.run(900).log == []


def test_a_group_that_still_loads_does_not_block_scaling():
    cluster = autoscaled(3)
    cluster.load_ticks = 1000
    cluster.set_group("chat-0", ready=False, phase="loading")
    cluster.pools["chat"] = replace(cluster.pools["chat"], refused_per_s=5)
    assert len(cluster.run(600).groups) == 4


def test_scaling_counts_the_slots_of_the_running_engine():
    cluster = autoscaled(2, max=3)
    cluster.load = lambda group: Load(streams=2)
    assert len(cluster.run(100).groups) == 2
    for name in list(cluster.groups):
        cluster.set_group(name, max_running=2)
    assert len(cluster.run(100).groups) == 3


@pytest.mark.parametrize(("nodes", "bad_host"), [("abc", "a"), ("abc", "b"), ("abcde", "d")])
def test_multi_host_group_isolates_bad_host(nodes, bad_host):
    cluster = ModelCluster(*(node(name, 1) for name in nodes))
    cluster.bad_hosts = {bad_host}
    cluster.load_ticks = 24
    hosts = len(nodes) - 1
    cluster.apply("v1", role(1, hosts, hosts=hosts))
    assert cluster.run(2000).status.state == "complete"


def test_a_broken_template_across_hosts_is_given_up():
    cluster = ModelCluster(*(node(name, 1) for name in "abcde"))
    cluster.apply("broken", role(1, 4, hosts=4))
    assert cluster.run(1500).status.state == "failed"
    assert len(cluster.did(Create)) <= 5


def test_a_retry_does_not_fence_a_group_that_it_has_removed():
    cluster = running(role(2))
    cluster.set_group("chat-0", ready=False, phase="failed")
    cluster.set_node("a", alive=False)
    cluster.control(retries=1)
    assert steps(cluster.run(120)) == [(Remove, "chat-0"), (Create, "chat-0")]
