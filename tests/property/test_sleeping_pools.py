"""Pools that scale to zero, in a closed loop with clients, slow downloads, full disks and a controller that dies."""

import math
from collections import Counter, defaultdict
from dataclasses import replace

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from infctl.domain.operations.planner.actions import Create, Drain
from infctl.domain.operations.planner.cluster import DrainedBy, ModelUse, Weights
from infctl.domain.operations.planner.spec import Autoscale, Sleep
from infctl.domain.operations.planner.timers import Memory
from tests.support.fakes.model_cluster import TICK, ModelCluster, node, role

STAY = 40.0
IDLE = 300.0


class SharedCluster(ModelCluster):
    """Plays gateways and downloads too. A request takes `request_ticks`, and `steady` pools get one in every tick."""

    def __init__(self, *nodes, download_ticks=0, full=()):
        super().__init__(*nodes)
        self.download_ticks = download_ticks
        self.full = full
        self.request_ticks = 3
        self.steady = set()
        self.waiting = defaultdict(list)  # arrival times
        self.running = defaultdict(list)  # end times
        self.longest_wait = 0.0
        self.served = Counter()
        self._ready_at = {}
        self._downloaded = Counter()

    def add(self, name, ranks=1, roles=("unified",), version="v1"):
        spec = role(0, ranks, autoscale=Autoscale(0, 1, down_after=IDLE, min_stay=STAY))
        self.apply(version, dict.fromkeys(roles, spec), name=name, min_ready=0)
        self._report(name)

    def ask(self, name):
        self.waiting[name].append(self.now)
        self._report(name)
        return self

    def sleep_of(self, name):
        status = self.pools[name].status
        return status.sleep if status else Sleep()

    def awake(self):
        return {group.pool for group in self.groups.values()}

    def execute(self, actions):
        for action in actions:
            if isinstance(action, Drain) and not self.sleep_of(pool := self.groups[action.group].pool).wants_groups:
                assert not self.running[pool], "stopped under running requests"
                assert self.now - self._ready_at.get(pool, -STAY) >= STAY, "stopped before its minimum stay"
            if isinstance(action, Create):
                assert not {host.node for host in action.hosts} & set(self.full)
            super().execute([action])

    def tick(self):
        super().tick()
        for name, pool in self.pools.items():
            groups = [group for group in self.groups.values() if group.pool == name]
            for host in {*self.sleep_of(name).pull_on, *(host for group in groups for host in group.nodes)}:
                self._downloaded[name, host] += 1
            if name in self.steady:
                self.waiting[name].append(self.now)
            self.running[name] = [end for end in self.running[name] if end > self.now]
            if not groups:
                self._ready_at.pop(name, None)
            is_ready = {group.role for group in groups if group.ready} == pool.spec.roles.keys()
            if is_ready and self.sleep_of(name).state in ("awake", "waking"):
                self._ready_at.setdefault(name, self.now)
                for arrived_at in self.waiting.pop(name, ()):
                    self.longest_wait = max(self.longest_wait, self.now - arrived_at)
                    self.running[name].append(self.now + self.request_ticks * TICK)
                    self.served[name] += 1
            self._report(name)

    def _report(self, name):
        pool = self.pools[name]
        held = {host for host in self.nodes if self._downloaded[name, host] >= self.download_ticks} - set(self.full)
        pulls = dict.fromkeys(set(self.sleep_of(name).pull_on) - held, "downloading")
        use = ModelUse(len(self.running[name]), len(self.waiting[name]), math.inf)
        self.pools[name] = replace(pool, use=use, pulled_on=held, open_pulls=pulls, is_pulling=bool(pulls))
        for role_name in pool.spec.roles:
            self.weights[name, pool.template_hash, role_name] = Weights(held, dict.fromkeys(self.full, "disk full"))


def sharing(gpus, names, **options):
    cluster = SharedCluster(node("n", gpus), **options)
    for name in names:
        cluster.add(name)
    return cluster.run(10)


@settings(max_examples=max(10, settings().max_examples // 10), phases=[Phase.generate])  # each takes 400 plans
@given(
    shapes=st.lists(st.sampled_from([(1,), (2,), (1, ("prefill", "decode"))]), min_size=2, max_size=4),
    hosts=st.integers(1, 2),
    download_ticks=st.sampled_from([0, 12]),
    steady=st.sets(st.sampled_from("abcd")),
    rng=st.randoms(use_true_random=True),
)
def test_every_request_is_served_and_then_all_pools_sleep(shapes, hosts, download_ticks, steady, rng):
    nodes = [node("full"), *(node(f"n{number}") for number in range(hosts))]
    cluster = SharedCluster(*nodes, download_ticks=download_ticks, full=["full"])
    for name, shape in zip("abcd", shapes, strict=False):
        cluster.add(name, *shape)
    cluster.steady = steady
    deaths = rng.sample(range(100), 3)
    for step in range(200):
        if rng.random() < 0.1:
            cluster.ask(rng.choice(list(cluster.pools)))
        if step in deaths:
            plan = cluster.plan()
            cluster.execute([action for action in plan.actions if rng.random() < 0.5])
            cluster.store(replace(plan, statuses={k: v for k, v in plan.statuses.items() if rng.random() < 0.5}))
            cluster.memory = Memory()
        cluster.run(TICK)
    cluster.steady = set()
    cluster.run(IDLE + 600)
    assert not cluster.groups and not any(cluster.waiting.values())
    turn = STAY + 14 * TICK  # with a load, the last requests and a drain, each a few plans long
    assert cluster.longest_wait <= len(shapes) * turn + len(deaths) * STAY + hosts * download_ticks * TICK


def test_the_longest_idle_pool_gives_way():
    cluster = sharing(2, "abc").ask("a").ask("b").run(100)
    assert cluster.ask("a").run(30).ask("c").run(60).awake() == {"a", "c"}


def test_nothing_sleeps_for_a_pool_that_would_not_fit():
    cluster = sharing(2, "a").ask("a")
    cluster.apply("v1", role(1), name="always")
    cluster.add("large", ranks=2)
    assert cluster.run(100).ask("large").run(60).awake() == {"a", "always"}
    assert "has no room to wake (node/n: needs 2 GPUs" in cluster.sleep_of("large").message


def test_a_pool_serves_while_its_successor_downloads():
    cluster = sharing(1, "ab", download_ticks=30).ask("a").run(250).ask("b").run(140)
    assert cluster.sleep_of("a").state == "awake"
    assert cluster.run(60).awake() == {"b"}


def test_yielding_ends_when_nobody_waits():
    cluster = sharing(1, "ab")
    cluster.request_ticks = 1000
    assert cluster.ask("a").run(100).ask("b").run(1000).sleep_of("a").state == "yielding"
    cluster.waiting.pop("b")
    assert cluster.ask("a").run(15).served["a"] == 2
    assert not cluster.did(Drain)


def test_a_new_template_is_tried_while_the_pool_sleeps():
    cluster = sharing(1, ["chat"])
    cluster.add("chat", version="broken")
    assert cluster.run(IDLE + 200).status.state == "reverted"
    assert not cluster.groups
    assert cluster.ask("chat").run(30).versions() == {"v1": 1}


def test_the_retry_of_a_bad_template_is_judged_although_the_pool_sleeps():
    cluster = sharing(1, ["chat"])
    cluster.add("chat", version="broken")
    assert cluster.run(2000).status.stable == "v1"
    assert cluster.status.retry_after == 1800


@pytest.mark.parametrize("is_awake", [False, True])
def test_a_new_template_that_crashes_gives_way_and_disturbs_nobody_again(is_awake):
    cluster = sharing(1, ["chat", "b"])
    if is_awake:
        cluster.ask("chat").run(100)
    load_ticks = cluster.load_ticks
    cluster.load_ticks = 10_000
    cluster.add("chat", version="v2")
    (group,) = cluster.run(60).groups
    cluster.set_group(group, phase="backoff")
    cluster.steady = {"b"}
    assert group not in cluster.run(30).groups
    cluster.load_ticks = load_ticks
    assert cluster.run(2000).awake() == {"b"}
    assert cluster.longest_wait <= 60
    assert "another pool needs its GPUs" in cluster.status.message
    assert cluster.ask("chat").run(60).served["chat"] == 1 + is_awake


def test_a_pool_whose_host_is_lost_takes_another_pools_gpus():
    cluster = SharedCluster(node("n1", 1), node("n2", 1))
    for name in "ab":
        cluster.add(name)
        cluster.ask(name)
    cluster.run(60).set_node(cluster.groups["a-0"].nodes[0], alive=False)
    assert cluster.ask("a").run(150).served["a"] == 2


def test_sleep_does_not_undo_an_operators_drain():
    cluster = sharing(1, "ab").ask("a").run(60)
    cluster.set_group("a-0", drained_by=DrainedBy.OPERATOR)
    assert cluster.ask("b").run(IDLE).sleep_of("a").state == "awake"
    assert cluster.run(2 * IDLE).ask("a").run(60).served["a"] == 1


def test_a_download_holds_no_gpu():
    cluster = sharing(1, "ab", download_ticks=30).ask("a").run(2 * IDLE)
    assert cluster.ask("b").run(20).ask("a").run(30).served["a"] == 2


@pytest.mark.parametrize(("restarts", "seconds"), [(2, 60), (0, 1300)])
def test_a_pool_that_crashes_or_hangs_in_its_load_gives_way(restarts, seconds):
    cluster = sharing(1, "ab").ask("a").run(2 * IDLE)
    cluster.load_ticks = 10_000
    cluster.ask("a").run(30).set_group("a-0", restarts=restarts)
    assert cluster.ask("b").run(seconds).awake() == {"b"}


def test_a_model_that_cannot_start_stays_away_for_ten_loads_of_the_healthy_one():
    load_seconds = 100
    cluster = sharing(1, "ab")
    cluster.load_ticks = int(load_seconds / TICK)
    cluster.steady = {"a"}
    cluster.run(2 * load_seconds).steady.add("b")
    assert cluster.run(60).awake() == {"b"}
    cluster.set_group("b-0", restarts=2, failed_starts=2)
    cluster.run(2 * load_seconds)
    for _ in range(7):
        assert cluster.run(load_seconds).awake() == {"a"}
    assert cluster.run(6 * load_seconds).served["b"]


def test_a_pool_wakes_for_the_retry_of_a_client_that_could_not_wait():
    cluster = sharing(1, "ab").ask("a").run(30).ask("b").run(TICK)
    cluster.waiting.pop("b")
    assert cluster.run(100).awake() == {"b"}


def test_a_paused_rollout_wakes_nothing():
    cluster = sharing(1, ["chat"])
    cluster.control(paused=True)
    cluster.add("chat", version="v2")
    assert not cluster.run(60).groups
    assert cluster.status.stable == "v1"


def test_a_pool_wakes_on_a_host_that_backs_off():
    cluster = SharedCluster(node("h1", 1), node("h2", 1))
    cluster.add("a")
    cluster.run(10).ask("a").run(IDLE + 100)
    cluster.bad_hosts = {"h1"}
    cluster.steady = {"a"}
    assert [group.nodes for group in cluster.run(60).ready()] == [("h2",)]
    cluster.steady = set()
    cluster.bad_hosts = set()
    cluster.drain_node("h2")
    assert cluster.pools["a"].status.host_failures[0].backing_off
    assert [group.nodes for group in cluster.run(60).ready()] == [("h1",)]
