"""How the planner rolls out a changed template, and when it goes back."""

from dataclasses import replace

import pytest

from infctl.domain.operations.planner.actions import Create, Drain
from infctl.domain.operations.planner.cluster import Load
from infctl.domain.operations.planner.history import MAX_HISTORY
from infctl.domain.operations.planner.timers import Memory
from infctl.domain.routing.blame.poison import PoisonCounts
from tests.support.fakes.model_cluster import ModelCluster, Template, node, role

USUAL = {"attempts": 100, "itl_ms": 20.0, "ttft_ms": 300.0, "prompt_tokens": 100_000, "cached_tokens": 80_000}


def running(spec, gpus: int, **settings) -> ModelCluster:
    cluster = ModelCluster(node("a", gpus))
    cluster.apply("v1", spec, **settings)
    return cluster.run(20)


def rolling(version: str = "v2", free: int = 1, **settings) -> ModelCluster:
    cluster = running(role(4), 4 + free)
    cluster.apply(version, role(4), **settings)
    return cluster


@pytest.mark.parametrize(
    ("free", "settings", "fewest", "most"),
    [
        (4, {}, 4, 5),
        (4, {"max_surge": 3}, 4, 7),
        (1, {"max_surge": 3, "max_unavailable": 2}, 4, 5),
        (0, {}, 3, 4),
        (4, {"max_surge": 0}, 3, 4),
        (0, {"max_unavailable": 3, "disruptions": 3, "min_ready": 2}, 2, 4),
    ],
)
def test_surge_and_unavailable_limits(free, settings, fewest, most):
    cluster = rolling(free=free, **settings).run(300)
    assert (cluster.versions(), cluster.status.state, cluster.status.stable) == ({"v2": 4}, "complete", "v2")
    assert (cluster.fewest_ready, cluster.most_groups) == (fewest, most)


def test_nothing_is_done_before_the_new_target_is_stored():
    result = rolling().plan()
    assert (result.actions, result.statuses["chat"].target) == ((), "v2")


def test_old_group_waits_for_min_healthy():
    cluster = rolling(min_healthy=100).run(90)
    cluster.set_group("chat-4", restarts=1)
    assert cluster.run(90).did(Drain) == []
    assert "waiting for group/chat-4 to prove healthy" in cluster.status.message
    assert len(cluster.run(20).did(Drain)) == 1


@pytest.mark.parametrize(("settings", "rule"), [({"min_ready": 4}, "minReady"), ({"max_unavailable": 0}, "maxUnav")])
def test_blocked_rollout_resumes_when_gpu_appears(settings, rule):
    cluster = rolling(free=0, **settings).run(100)
    assert cluster.log == []
    assert f"no old one may stop first: {rule}" in cluster.status.message
    cluster.nodes["b"] = node("b", 1)
    assert (cluster.run(300).versions(), cluster.fewest_ready) == ({"v2": 4}, 4)


@pytest.mark.parametrize("ranks", [2, 8])
def test_oversized_template_reverts_without_drains(ranks):
    cluster = running(role(4), 4)
    cluster.apply("v2", role(4, ranks), max_unavailable=3, progress_deadline=200)
    assert cluster.run(100).status.message.startswith("no room for ")
    assert (cluster.run(200).log, cluster.status.state) == ([], "reverted")
    assert "no progress for 200 s: no room" in cluster.status.message


def test_several_small_groups_make_room_for_a_larger_one():
    cluster = running(role(4), 4)
    cluster.apply("v2", role(2, ranks=2))
    assert (cluster.run(300).versions(), cluster.status.state) == ({"v2": 2}, "complete")
    assert cluster.fewest_ready >= 1


def test_the_gpu_freed_for_a_new_group_does_not_go_to_another_pool():
    cluster = rolling(free=0)
    cluster.apply("v1", role(1), name="another")
    assert cluster.run(300).versions() == {"v2": 4}


def test_canaries_run_beside_the_old_groups_until_they_are_promoted():
    cluster = rolling(free=4, canary=2, auto_promote=False, progress_deadline=100).run(600)
    assert (cluster.versions(), cluster.status.state) == ({"v1": 4, "v2": 2}, "awaiting-promotion")
    cluster.control(promoted="v2")
    assert cluster.run(300).versions() == {"v2": 4}


def test_new_groups_are_not_made_spares_while_old_ones_can_be():
    cluster = running(role(2, spares=1), 4)
    cluster.apply("v2", role(2, spares=1), canary=1, auto_promote=False)
    (spare,) = cluster.run(60).status.roles["unified"].spares
    assert cluster.groups[spare].template_hash == "v1"


def test_paused_rollout_fills_gaps_from_stable_template():
    cluster = running(role(2), 4)
    cluster.control(paused=True)
    cluster.apply("v2", role(3), progress_deadline=100)
    assert (cluster.run(600).versions(), cluster.status.state) == ({"v1": 3}, "paused")
    cluster.control(paused=False)
    assert cluster.run(300).versions() == {"v2": 3}


@pytest.mark.parametrize("free", [0, 1])
def test_a_broken_template_is_reverted_and_tried_again_only_on_request(free):
    cluster = rolling("broken", free).run(600)
    assert (cluster.versions(), cluster.status.state, cluster.fewest_ready) == ({"v1": 4}, "reverted", 3 + free)
    assert "revision 2 failed: group/chat-" in cluster.status.message
    assert "exited with code 1" in cluster.status.message

    def attempts() -> int:
        return sum(isinstance(action, Create) and action.template_hash == "broken" for action in cluster.log)

    assert attempts() == 1
    cluster.control(retries=1)
    assert (cluster.run(600).status.state, attempts()) == ("reverted", 2)


def test_without_automatic_revert_the_failed_group_stays_for_inspection():
    cluster = rolling("broken", auto_revert=False).run(600)
    assert (cluster.versions(), cluster.status.state) == ({"v1": 4, "broken": 1}, "failed")
    cluster.control(retries=1)
    assert cluster.run(5).status.state == "progressing"
    assert cluster.run(300).did(Create) == ["chat-4", "chat-4"]
    cluster.apply("v1", role(4))
    assert (cluster.run(60).versions(), cluster.status.state, cluster.fewest_ready) == ({"v1": 4}, "complete", 4)


def test_a_load_may_take_longer_than_the_progress_deadline():
    cluster = running(role(1), 2)
    cluster.apply("v2", role(1))
    cluster.load_ticks = 32 * 60 // 5
    assert (cluster.run(2100).versions(), cluster.status.state) == ({"v2": 1}, "complete")


def test_a_slow_rollout_that_makes_progress_meets_its_deadline():
    cluster = rolling(progress_deadline=100)
    cluster.load_ticks = 12
    assert cluster.run(600).versions() == {"v2": 4}


@pytest.mark.parametrize(
    ("new", "old", "why"),
    [
        ({"failures": 30}, {}, "fail 30% of their requests"),
        ({"attempts": 6, "failures": 6}, {}, "fail 100% of their requests"),
        ({"itl_ms": 80.0}, {}, "inter-token latency"),
        ({"ttft_ms": 2000.0}, {}, "time to first token"),
        ({"failures": 30}, {"attempts": 2}, "fail 30% of their requests"),
        ({"itl_ms": 80.0, "attempts": 0, "streams": 5}, {}, "inter-token latency"),
        ({"unpaired": 1}, {}, "no pair with group/chat-4 has passed its canary"),
        ({"failures": 30}, {"failures": 20}, ""),
        ({"itl_ms": 35.0}, {}, ""),
        ({"itl_ms": 5.0}, {"itl_ms": 2.0}, ""),
        ({"itl_ms": 50.0, "streams": 200}, {"streams": 20}, ""),
        ({"itl_ms": 50.0, "streams": 200, "served": 400}, {"streams": 20, "served": 100}, ""),
        ({"itl_ms": 100.0, "streams": 64, "served": 47}, {"streams": 4, "served": 47}, "inter-token latency"),
        ({"ttft_ms": 2000.0, "cached_tokens": 0}, {}, ""),
    ],
)
def test_new_groups_are_reverted_only_if_they_clearly_serve_worse(new, old, why):
    cluster = rolling(canary=1, auto_promote=False)
    cluster.load = lambda group: Load(**USUAL | (new if group.template_hash == "v2" else old))
    assert cluster.run(400).status.state == ("reverted" if why else "awaiting-promotion")
    assert why in cluster.status.message
    assert cluster.did(Drain) == (["chat-4"] if why else [])


@pytest.mark.parametrize("doubt", [{"itl_ms": 200.0}, {"unpaired": 1}, {"attempts": 4, "failures": 2}])
def test_a_doubtful_first_minute_only_delays_the_rollout(doubt):
    cluster = rolling()
    cluster.load = lambda group: Load(**USUAL | (doubt if group.template_hash == "v2" else {}))
    assert cluster.run(65).did(Drain) == []
    cluster.load = lambda group: Load(**USUAL)
    assert cluster.run(300).versions() == {"v2": 4}


def test_third_template_replaces_unproven_one_first():
    cluster = rolling().run(50)
    assert set(cluster.versions()) == {"v1", "v2"}
    cluster.apply("v3", role(4))
    while "v2" in cluster.versions():
        before = cluster.run(5).versions().get("v1")
    assert before
    assert (cluster.run(300).versions(), cluster.fewest_ready, cluster.most_groups) == ({"v3": 4}, 4, 5)
    assert [(revision.number, revision.state) for revision in cluster.status.history] == [
        (3, "complete"),
        (2, "superseded"),
        (1, "complete"),
    ]


def test_the_history_is_bounded_and_keeps_the_stable_revision():
    cluster = rolling()
    for n in range(2 * MAX_HISTORY):
        cluster.apply(f"broken{n}", role(4))
        cluster.run(60)
    assert len(cluster.status.history) == MAX_HISTORY
    assert (cluster.status.history[-1].template_hash, cluster.versions()) == ("v1", {"v1": 4})


def test_a_broken_first_template_is_replaced_by_its_fix():
    cluster = ModelCluster(node("a", 2))
    cluster.apply("broken", role(2))
    assert cluster.run(100).status.state == "failed"
    cluster.apply("v1", role(2))
    assert (cluster.run(60).versions(), cluster.status.state) == ({"v1": 2}, "complete")


@pytest.mark.parametrize(("prefill", "decode", "free"), [(1, 1, 2), (1, 4, 1), (4, 1, 1), (2, 6, 0)])
def test_prefill_and_decode_roll_in_step(prefill, decode, free):
    roles = {"prefill": role(prefill), "decode": role(decode)}
    cluster = running(roles, prefill + decode + free)
    cluster.apply("v2", roles)
    for _ in range(100):
        ready = {(group.role, group.template_hash) for group in cluster.run(5).ready()}
        assert any({("prefill", version), ("decode", version)} <= ready for version in ("v1", "v2"))
    assert cluster.versions() == {"v2": prefill + decode}


def test_stuck_prefill_stops_no_decode_group():
    roles = {"prefill": role(1), "decode": role(4)}
    cluster = running(roles, 5)
    cluster.apply("v2", roles)
    assert cluster.run(100).log == []
    assert "minReady is 1" in cluster.status.message


@pytest.mark.parametrize("gpus", [4, 8])
def test_a_pool_changes_from_unified_groups_to_pairs_without_an_outage(gpus):
    cluster = running(role(4), gpus)
    cluster.apply("v2", {"prefill": role(2), "decode": role(2)})
    for _ in range(60):
        roles = {group.role for group in cluster.run(5).ready()}
        assert "unified" in roles or roles == {"prefill", "decode"}
    assert (cluster.versions(), cluster.status.state) == ({"v2": 4}, "complete")


@pytest.mark.parametrize(
    ("new", "old", "awaited"),
    [
        (Load(), Load(), "answer 5 requests or probes"),
        (Load(probes=5, attempts=5), Load(served=100, attempts=100), "serve their share of the requests"),
    ],
)
def test_no_old_group_leaves_without_evidence(new, old, awaited):
    cluster = rolling()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.load = lambda group: new if group.template_hash == "v2" else old
    assert cluster.run(1000).did(Drain) == []
    assert cluster.status.message.endswith(f"waiting for the new groups to {awaited}")
    assert cluster.status.evidence.startswith(f"new groups: 0 requests, {new.probes} probes")
    assert (cluster.run(1000).did(Drain), cluster.status.state) == (["chat-4"], "reverted")


@pytest.mark.parametrize(("delay", "failing", "final"), [(60, 3, "v1"), (60, 1, "v2"), (700, 4, "v2")])
def test_failures_soon_after_a_rollout_revert_it(delay, failing, final):
    cluster = rolling()
    while cluster.run(5).status.state != "complete":
        pass
    names = sorted(cluster.run(delay).groups)[:failing]
    cluster.load = lambda group: Load(attempts=10, failures=10 * (group.name in names and group.template_hash == "v2"))
    assert cluster.run(300).versions() == {final: 4}


@pytest.mark.parametrize(("version", "final"), [("v2", "v2"), ("broken", "v1")])
def test_another_host_is_tried_before_a_revert(version, final):
    cluster = ModelCluster(node("a", 5), node("b", 5))
    cluster.apply("v1", role(4))
    cluster.run(30).bad_hosts = {"a"}
    cluster.apply(version, role(4), max_surge=0)
    assert (cluster.run(900).versions(), len(cluster.ready())) == ({final: 4}, 4)


def test_a_budget_of_zero_holds_a_rollout_without_a_deadline():
    cluster = rolling(disruptions=0)
    assert cluster.run(2000).log == []
    assert "budgets.disruptions is 0" in cluster.status.message
    cluster.apply("v2", role(4))
    assert cluster.run(300).versions() == {"v2": 4}


def test_a_rollout_waits_while_the_gateways_have_lost_etcd():
    cluster = rolling()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.run(10)
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=False, queued=None)
    assert cluster.run(300).did(Drain) == []


def test_a_promotion_ends_the_wait_for_traffic():
    cluster = rolling()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.load = lambda group: Load(probes=5, attempts=5, served=100 * (group.template_hash == "v1"))
    assert cluster.run(100).did(Drain) == []
    cluster.control(promoted="v2")
    assert cluster.run(300).versions() == {"v2": 4}


@pytest.mark.parametrize(("bad_hosts", "final"), [("a", "v2"), ("ab", "v1")])
def test_one_bad_host_does_not_revert_a_finished_rollout(bad_hosts, final):
    cluster = ModelCluster(node("a", 4), node("b", 4))
    cluster.apply("v1", role(3))
    cluster.run(30).apply("v2", role(3))
    assert len(cluster.run(200).on("a")) == 2
    for group in cluster.ready():
        if group.nodes[0] in bad_hosts:
            cluster.set_group(group.name, ready=False, phase="failed")
    cluster.load_ticks = 12
    assert cluster.run(600).versions() == {final: 3}


@pytest.mark.parametrize(("bad_hosts", "final"), [("c", "v2"), ("d", "v2"), ("abcdefgh", "v1")])
def test_a_pair_that_cannot_transfer_tries_other_hosts(bad_hosts, final):
    def load_of(group):
        good = [peer for peer in cluster.ready() if peer.template_hash == "v2" and peer.nodes[0] not in bad_hosts]
        is_paired = group in good and any(peer.role != group.role for peer in good)
        return Load(unpaired=int(group.template_hash == "v2" and not is_paired))

    cluster = ModelCluster(*(node(name, 1) for name in "abcdefgh"))
    roles = {"prefill": role(1), "decode": role(1)}
    cluster.apply("v1", roles)
    cluster.run(30).apply("v2", roles)
    cluster.load = load_of
    assert cluster.run(600).versions() == {final: 2}


def test_long_streams_in_all_of_a_few_slots_are_evidence():
    spec = replace(role(2), template=Template(max_running=2))
    cluster = running(spec, 3)
    cluster.apply("v2", spec)
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.load = lambda group: Load(streams=2, itl_ms=50.0)
    assert cluster.run(300).versions() == {"v2": 2}


def test_a_new_leader_waits_for_the_gateways_until_a_retry():
    cluster = rolling()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.run(60).memory = Memory()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=False, queued=None)
    assert cluster.run(300).did(Drain) == []
    cluster.control(retries=1)
    assert cluster.run(300).versions() == {"v2": 4}


@pytest.mark.parametrize(("itl_ms", "final", "created"), [(20.0, "v2", 10), (100.0, "v1", 4)])
def test_a_scale_up_waits_for_the_new_template_to_prove_itself(itl_ms, final, created):
    cluster = running(role(4), 16)
    cluster.load = lambda group: Load(**USUAL | ({"itl_ms": itl_ms} if group.template_hash == "v2" else {}))
    cluster.apply("v2", role(10))
    assert cluster.run(600).versions() == {final: 10}
    assert sum(isinstance(action, Create) and action.template_hash == "v2" for action in cluster.log) == created


def test_an_engine_that_answers_two_probes_a_minute_rolls_out():
    cluster = rolling()
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    cluster.load = lambda group: Load(probes=2, attempts=2, itl_ms=1800.0)
    assert cluster.run(600).versions() == {"v2": 4}


@pytest.mark.parametrize(("failures", "final"), [(0, "v2"), (1, "v1")])
def test_probes_do_not_outweigh_the_only_client_request(failures, final):
    cluster = running(role(1), 2)
    cluster.apply("v2", role(1))
    cluster.pools["chat"] = replace(cluster.pools["chat"], is_probed=True)
    loads = {"v1": Load(probes=6, attempts=6, streams=1, tokens=9000), "v2": Load(attempts=1, failures=failures)}
    cluster.load = lambda group: loads[group.template_hash]
    cluster.run(60)
    loads["v2"] = Load(probes=6, attempts=6)
    assert cluster.run(400).did(Drain) == []
    assert cluster.run(1600).versions() == {final: 1}


def lose_node_in_rollout(lost, seconds):
    cluster = ModelCluster(*(node(name, 1) for name in "abcde"))
    cluster.apply("v1", role(5))
    cluster.run(30).apply("v2", role(5))
    cluster.run(seconds).set_node(lost, alive=False)
    return cluster


@pytest.mark.parametrize("seconds", [10, 25, 70])
@pytest.mark.parametrize("lost", "ae")
def test_lost_node_does_not_fail_a_good_template(lost, seconds):
    cluster = lose_node_in_rollout(lost, seconds).run(2000)
    assert (cluster.status.state, len(cluster.ready())) == ("progressing", 4)
    assert "bring back or add a node" in cluster.status.hint
    cluster.set_node(lost, alive=True)
    assert cluster.run(600).versions() == {"v2": 5}


def test_revert_proceeds_despite_a_lost_node():
    cluster = lose_node_in_rollout("e", 90).run(120)
    assert cluster.versions()["v2"] >= 2
    cluster.load = lambda group: Load(attempts=100, failures=100 * (group.template_hash == "v2"))
    assert [group.template_hash for group in cluster.run(900).ready()] == ["v1"] * 4
    assert cluster.fewest_ready == 3


@pytest.mark.parametrize(
    ("suspects", "finished", "phase", "target"),
    [
        (0, 0, "loading", "v1"),
        (1, 0, "loading", "v2"),
        (8, 200, "failed", "v2"),
        (8, 2, "loading", "v1"),
        (2, 0, "failed", "v1"),
    ],
)
def test_late_crashes_revert_unless_poison_explains_them(suspects, finished, phase, target):
    cluster = rolling().run(200)
    cluster.pools["chat"] = replace(cluster.pools["chat"], poison=PoisonCounts(suspects, finished))
    for name in cluster.groups:
        cluster.set_group(name, ready=False, phase=phase, restarts=3)
    assert cluster.run(100).status.target == target


def test_occasional_prefills_do_not_excuse_slow_decoding():
    def load_of(group):
        load = Load(**USUAL, streams=4, prefill_tokens_per_s=8000.0)
        return replace(load, itl_ms=60.0, waiting=int(cluster.now % 30 == 0)) if group.template_hash == "v2" else load

    cluster = rolling()
    cluster.load = load_of
    assert cluster.run(200).status.state == "reverted"
