"""Seeded rollouts and scaling in virtual time, with default settings. `run_rollout(seed)` repeats a run."""

import itertools
from collections import Counter
from dataclasses import dataclass, replace
from random import Random

import pytest

from infctl.domain.operations.planner.spec import Autoscale
from tests.support.fakes.model_cluster import TICK, ModelCluster, Template, node, role
from tests.support.fakes.virtual_traffic import SLOTS, WORKLOADS, Defect, VirtualGateway

HOUR = 3600
HEALTHY = Defect(failure_rate=0.001)
BAD_TEMPLATES = {
    "broken": HEALTHY,  # it exits at the end of its load
    "fails": Defect(failure_rate=1.0),
    "fails clients": Defect(failure_rate=1.0, spares_probes=True),
    "fails half": Defect(failure_rate=0.5),
    "3 times slower": Defect(slowdown=3.0),
    "5 times slower": Defect(slowdown=5.0),
}
BAD_HOSTS = {"exits": HEALTHY, "fails": Defect(failure_rate=1.0), "slow": Defect(slowdown=4.0)}


@dataclass
class Run:
    setting: str
    is_good: bool
    state: str
    message: str
    largest_share: float  # of the ready groups that had the new template
    converged: bool


def pool_of(replicas, **settings):
    return replace(role(replicas, **settings), template=Template(max_running=SLOTS))


def serve(gateway, seconds):
    for _ in range(int(seconds / TICK)):
        gateway.tick()


def run_rollout(seed, on_tick=lambda cluster: None):
    random = Random(seed)
    replicas = random.choice([4, 4, 5, 6])
    workload = random.choice(list(WORKLOADS))
    traffic = random.choice([0.0, 0.1, 0.5, 1.0, 1.0])
    rate = traffic * replicas * WORKLOADS[workload].rate
    load_seconds = random.choice([10, 10, 60, 60, 180, 180, 540, 1800])
    free_gpus = random.choice([0, 1, 2])
    bad_host = random.choice(["", "", "", *BAD_HOSTS])
    canary = random.choice([0, 1])
    is_good = seed % 2 == 0
    # a defect that only clients' requests show needs clients
    defects = [name for name, defect in BAD_TEMPLATES.items() if rate or not defect.spares_probes]
    template = "good" if is_good else random.choice(defects)
    new_defect = replace(HEALTHY, slowdown=random.uniform(0.7, 1.2)) if is_good else BAD_TEMPLATES[template]

    def defect_of(group):
        if group.template_hash == "old":
            return HEALTHY
        return BAD_HOSTS[bad_host] if is_good and "bad" in group.nodes else new_defect

    cluster = ModelCluster(*(node(f"n{number}", 1) for number in range(replicas + free_gpus)))
    cluster.apply("old", pool_of(replicas))
    gateway = VirtualGateway(cluster.run(20), random, WORKLOADS[workload], lambda now: rate, defect_of)
    serve(gateway, 1500 if workload == "reasoning" else 300)
    if bad_host:
        cluster.nodes["bad"] = node("bad", 1)
        cluster.bad_hosts = {"bad"} if bad_host == "exits" else set()
    cluster.load_ticks = int(load_seconds / TICK)
    cluster.apply(template, pool_of(replicas), canary=canary)
    largest_share = 0.0
    converged = False
    while not converged and cluster.now < 4 * HOUR + 30 * load_seconds:
        gateway.tick()
        on_tick(cluster)
        ready = Counter(group.template_hash for group in cluster.ready())
        assert ready.total() >= replicas - 1, f"seed {seed} went below maxUnavailable"
        largest_share = max(largest_share, ready[template] / max(replicas, ready.total()))
        status = cluster.status
        is_whole = ready == cluster.versions() == {status.stable: replicas}
        converged = is_whole and status.state in ("complete", "reverted") and not status.previous
    setting = f"{seed=} {template=} {workload=} {traffic=} {replicas=} {free_gpus=} {bad_host=} {load_seconds=}"
    return Run(setting, is_good, status.state, status.message, largest_share, converged)


@pytest.mark.timeout(HOUR)
@pytest.mark.parametrize("count", [8, pytest.param(1000, marks=pytest.mark.long)])
def test_bad_templates_are_reverted_and_good_ones_roll_out(count):
    runs = [run_rollout(seed) for seed in range(count)]
    assert [run for run in runs if not run.converged] == []
    assert [run for run in runs if not run.is_good and (run.state != "reverted" or run.largest_share > 0.5)] == []
    good = [run for run in runs if run.is_good]
    reverted = [run for run in good if run.state != "complete"]
    assert len(reverted) <= 0.01 * len(good), reverted


def run_scaling(workload, groups_worth, *, load_seconds, hours, replicas=2):
    """Return the replica counts in their order, and the refusals of the last half hour."""
    cluster = ModelCluster(node("a", 16))
    cluster.apply("v1", pool_of(replicas, autoscale=Autoscale(1, 16)))
    cluster.run(20).load_ticks = int(load_seconds / TICK)
    traffic = WORKLOADS[workload]
    gateway = VirtualGateway(cluster, Random(1), traffic, lambda now: groups_worth(now) * traffic.rate)
    counts = []
    while cluster.now < hours * HOUR:
        if cluster.now < (hours - 0.5) * HOUR:
            gateway.refused = 0
        gateway.tick()
        counts.append(cluster.status.roles["unified"].desired)
    return [count for count, _ in itertools.groupby(counts)], gateway.refused


def count_reversals(counts):
    """Count the scale-downs that a scale-up followed."""
    return sum(before > low < after for before, low, after in zip(counts, counts[1:], counts[2:], strict=False))


@pytest.mark.parametrize("load_seconds", [60, pytest.param(1800, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "workload", [pytest.param(name, marks=() if name == "chat" else pytest.mark.long) for name in WORKLOADS]
)
def test_steady_load_does_not_oscillate(workload, load_seconds):
    counts, refused = run_scaling(workload, lambda now: 4, load_seconds=load_seconds, hours=3)
    assert refused == 0
    assert count_reversals(counts) <= 2, counts
    assert 3 <= counts[-1] <= 8, counts


@pytest.mark.parametrize(("period", "load_seconds"), [pytest.param(60, 60, marks=pytest.mark.long), (900, 540)])
def test_bursts_scale_up_and_the_groups_stay(period, load_seconds):
    def bursts(now):
        return 50 if now % period < TICK else 0

    counts, refused = run_scaling("shared prompt", bursts, load_seconds=load_seconds, hours=2)
    assert refused == 0
    assert counts == sorted(counts)


def test_light_load_scales_down():
    counts, refused = run_scaling("chat", lambda now: 0.5, load_seconds=60, hours=1, replicas=8)
    assert (counts, refused) == ([8, 7, 6, 5, 4, 3, 2], 0)


def test_routing_does_not_hide_a_slow_template():
    """With this seed's long answers, a group that routing avoids looks less than twice as slow."""
    run = run_rollout(101)
    assert "3 times slower" in run.setting
    assert run.state == "reverted" and run.largest_share <= 0.5
