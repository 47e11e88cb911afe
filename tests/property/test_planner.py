"""The planner on a model cluster, through faults, spec changes, and a controller that dies between any two writes.

`ModelCluster` checks that no GPU is given out twice and that only stopped or fenced groups are removed.
"""

from collections import Counter
from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, run_state_machine_as_test

from infctl.domain.operations.planner.actions import Action, Create, Drain
from infctl.domain.operations.planner.cluster import DrainedBy, Group
from infctl.domain.operations.planner.history import MAX_HISTORY
from infctl.domain.operations.planner.timers import Memory
from tests.property.weighted import WeightedModel, action
from tests.support.fakes.model_cluster import ModelCluster, node, role

NODES = st.sampled_from("abcd")
PAIR = ("prefill", "decode")
SURGE_AND_UNAVAILABLE = st.sampled_from([(1, 1), (1, 0), (0, 1), (2, 2), (3, 1), (0, 2)])


def serving(cluster: ModelCluster, name: str) -> int:
    """Count the groups of a role that can take requests."""
    ready = [group for group in cluster.ready() if group.pool == "chat" and not group.drained_by]
    versions = {group.template_hash for group in ready if name == "unified" or group.role != name}
    return sum(group.role == name and group.template_hash in versions for group in ready)


class PlannerModel(WeightedModel):
    @initialize(
        gpus=st.integers(1, 4),
        roles=st.sampled_from([("unified",), PAIR]),
        shape=st.sampled_from([(1, 1), (1, 1), (2, 1), (2, 2)]),
        limits=SURGE_AND_UNAVAILABLE,
        rules=st.fixed_dictionaries(
            {"min_ready": st.integers(0, 2), "disruptions": st.integers(1, 2), "canary": st.integers(0, 2)}
        ),
        spares=st.integers(0, 1),
    )
    def start(self, gpus, roles, shape, limits, rules, spares) -> None:
        self.cluster = ModelCluster(*(node(name, gpus) for name in "abcd"))
        self.rules = {**rules, "max_surge": limits[0], "max_unavailable": limits[1], "progress_deadline": 300}
        self.counts_by_role = dict.fromkeys(roles, 2)
        self.shape = shape
        self.spares = spares
        self.version = "v0"
        self.write_spec()
        self.cluster.apply("other", role(1), name="other")
        self.cluster.run(30)

    def write_spec(self) -> None:
        ranks, hosts = self.shape
        roles = {name: role(n, ranks, self.spares, hosts=hosts) for name, n in self.counts_by_role.items()}
        self.cluster.apply(self.version, roles, **self.rules)

    def execute(self, step: Action) -> None:
        cluster = self.cluster
        before = {name: serving(cluster, name) for name in self.counts_by_role}
        cluster.execute([step])
        if isinstance(step, Drain) and cluster.groups[step.group].pool == "chat":
            for name, count in self.counts_by_role.items():
                if (left := serving(cluster, name)) < before[name]:
                    parked = sum(g.role == name and g.drained_by is DrainedBy.OPERATOR for g in cluster.groups.values())
                    assert left >= min(self.rules["min_ready"], count), "minReady"
                    assert left >= count + self.spares - parked - self.rules["max_unavailable"], "maxUnavailable"
        if isinstance(step, Create) and step.pool == "chat":
            peers = [group for group in cluster.groups.values() if group.pool == "chat" and group.role == step.role]
            versions = Counter(group.template_hash for group in peers if self.in_good_order(group))
            size = self.counts_by_role[step.role] + self.spares
            surge = self.rules["max_surge"]
            assert versions[step.template_hash] <= size, "a group was doubled"
            assert versions.total() <= size + (surge and max(surge, self.rules["canary"])), "maxSurge"

    def in_good_order(self, group: Group) -> bool:
        """Groups that are being replaced because of a fault do not count against the surge."""
        nodes = [self.cluster.nodes[host.node] for host in group.hosts]
        sound = all(
            machine.alive and not machine.cordoned and not any(gpu.held for gpu in machine.gpus) for machine in nodes
        )
        is_moving = any(failure.group == group.name for failure in self.cluster.status.host_failures)
        return sound and not group.drained_by and group.phase != "failed" and not is_moving

    @action(12, rounds=st.integers(1, 16))
    def work(self, rounds: int) -> None:
        for _ in range(rounds):
            result = self.cluster.plan()
            self.cluster.store(result)
            assert len({step.group for step in result.actions}) == len(result.actions)
            for step in result.actions:
                self.execute(step)
            self.cluster.tick()
        assert len(self.cluster.status.history) <= MAX_HISTORY

    @action(6, order=st.randoms(use_true_random=False), status_stored=st.booleans())
    def controller_dies(self, order, status_stored: bool) -> None:
        result = self.cluster.plan()
        if status_stored:
            self.cluster.store(result)
        for step in order.sample(result.actions, order.randint(0, len(result.actions))):
            self.execute(step)
        self.cluster.memory = Memory()

    @action(4, version=st.sampled_from(["v0", "v1", "v2", "v3", "broken"]))
    def change_template(self, version: str) -> None:
        self.version = version
        self.write_spec()

    @action(2, count=st.integers(0, 4), index=st.integers(0, 1))
    def scale(self, count: int, index: int) -> None:
        self.counts_by_role[list(self.counts_by_role)[index % len(self.counts_by_role)]] = count
        self.write_spec()

    @action(2, name=NODES)
    def node_vanishes_or_returns(self, name: str) -> None:
        self.cluster.set_node(name, alive=not self.cluster.nodes[name].alive)

    @action(1, name=NODES)
    def drain_or_undrain_node(self, name: str) -> None:
        self.cluster.drain_node(name, not self.cluster.nodes[name].drained)

    @action(1, name=NODES)
    def hold_or_release_gpu(self, name: str) -> None:
        self.cluster.set_gpu(name, 0, held=not self.cluster.nodes[name].gpus[0].held)

    @action(2, lambda model: model.cluster.ready(), index=st.integers(0, 9), by_hand=st.booleans())
    def group_stops(self, index: int, by_hand: bool) -> None:
        ready = self.cluster.ready()
        group = ready[index % len(ready)]
        if by_hand and not group.drained_by:
            self.cluster.set_group(group.name, ready=False, drained_by=DrainedBy.OPERATOR)
        else:
            self.cluster.set_group(group.name, ready=False, phase="loading", restarts=group.restarts + 1)

    @action(1)
    def pause_or_resume(self) -> None:
        self.cluster.control(paused=not self.cluster.pools["chat"].control.paused)

    def teardown(self) -> None:
        """Once the faults end and there is room, the pool converges and then stays as it is."""
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        for name, machine in list(cluster.nodes.items()):
            cluster.drain_node(name, False)
            cluster.set_node(name, alive=True, gpus=[replace(gpu, held=False) for gpu in machine.gpus])
        for group in list(cluster.groups.values()):
            if group.drained_by is DrainedBy.OPERATOR:
                cluster.set_group(group.name, drained_by=DrainedBy.NOBODY, stopped=False)
        cluster.nodes.update(y=node("y", 16), z=node("z", 16))
        cluster.control(paused=False)
        self.version = "final"
        self.counts_by_role = {name: max(1, count) for name, count in self.counts_by_role.items()}
        self.rules["max_surge"] = max(1, self.rules["max_surge"])
        self.write_spec()
        for _ in range(40):
            self.work(4)
            if cluster.status.state == "complete":
                break
        self.work(4)
        assert cluster.status.state == "complete", cluster.status.message
        counts = Counter((g.role, g.template_hash, g.ready) for g in cluster.groups.values() if g.pool == "chat")
        assert counts == {(name, "final", True): n + self.spares for name, n in self.counts_by_role.items()}
        assert not cluster.plan().actions


def test_invariants_hold_and_the_pool_converges():
    run_state_machine_as_test(PlannerModel, settings=settings(stateful_step_count=25))
    PlannerModel.assert_coverage()


@given(
    counts=st.lists(st.integers(2, 6), min_size=1, max_size=2),
    free=st.sampled_from([0, 0, 1, 2, 3]),
    limits=SURGE_AND_UNAVAILABLE.filter(lambda limits: limits[1]),
    canary=st.integers(0, 2),
    disruptions=st.integers(1, 3),
    load_ticks=st.integers(1, 3),
    broken=st.booleans(),
    strict=st.booleans(),
)
def test_a_rollout_ends_however_few_gpus_are_free(
    counts, free, limits, canary, disruptions, load_ticks, broken, strict
):
    roles = {name: role(n) for name, n in zip(PAIR if len(counts) == 2 else ["unified"], counts, strict=True)}
    rules = {"max_surge": limits[0], "max_unavailable": limits[1], "canary": canary, "disruptions": disruptions}
    rules["min_ready"] = min(counts) - 1 if strict else 1
    cluster = ModelCluster(*(node(f"n{n}", 1) for n in range(sum(counts) + free)))
    cluster.apply("v1", roles, **rules)
    cluster.run(30).apply("broken" if broken else "v2", roles, **rules)
    cluster.load_ticks = load_ticks
    for _ in range(200):
        cluster.run(5)
        for name, spec in roles.items():
            assert serving(cluster, name) >= max(rules["min_ready"], spec.replicas - limits[1])
        if cluster.status.state in ("complete", "reverted") and len(cluster.ready()) == sum(counts):
            break
    assert cluster.status.state == ("reverted" if broken else "complete"), cluster.status.message
    assert cluster.versions() == {"v1" if broken else "v2": sum(counts)}
