"""Seeded placement of pools that are known to fit, in virtual time."""

import math
import re
from collections import Counter
from random import Random

import pytest

from infctl.domain.operations.planner.actions import Drain
from infctl.domain.operations.planner.cluster import DrainedBy
from tests.support.fakes.model_cluster import ModelCluster, node, role

HARD_SEEDS = [111, 219, 265, 376, 449, 509, 547, 553, 679, 781, 839, 877, 973]


class CheckedCluster(ModelCluster):
    def execute(self, actions):
        for action in actions:
            if isinstance(action, Drain) and (group := self.groups[action.group]).ready:
                ready = sum(peer.pool == group.pool for peer in self.ready())
                assert ready > fewest_ready(self.pools[group.pool].spec.roles["unified"])
            super().execute([action])


def fewest_ready(spec):
    return max(1, spec.replicas - 1)  # by maxUnavailable; the last replica stays even if minReady is 0


def apply_pools(seed):
    """Apply pools that are known to fit, under random names, at once or in a random order."""
    random = Random(seed)
    models = [random.choice(["H100", "A100"]) for _ in range(random.randint(2, 5))]
    cluster = CheckedCluster(*(node(f"n{number}", 8, model=model) for number, model in enumerate(models)))
    shapes = Counter()
    for model in models:
        left = 8
        while left and random.random() < 0.9:
            ranks = 2 ** random.randint(0, int(math.log2(left)))
            shapes[ranks, random.choice(["", model])] += 1
            left -= ranks
    names = random.sample("abcdefghijkl", len(shapes))
    for name, ((ranks, model), replicas) in zip(names, random.sample(list(shapes.items()), len(shapes)), strict=True):
        cluster.apply("v1", role(replicas, ranks, gpu_model=model), name=name, min_ready=seed // 2 % 2)
        cluster.run(30 * (seed % 2))
    return cluster


def can_fit_without_downtime(cluster):
    """Try every order of starts and stops, without the planner. A state has each node's model and groups' pools."""
    specs = {name: pool.spec.roles["unified"] for name, pool in cluster.pools.items()}
    start = tuple(
        (host.gpus[0].model, "".join(sorted(group.pool for group in cluster.on(name))))
        for name, host in cluster.nodes.items()
    )
    seen = {start}
    stack = [start]
    while stack:
        state = stack.pop()
        counts = Counter("".join(pools for _, pools in state))
        if all(counts[name] >= spec.replicas for name, spec in specs.items()):
            return True
        for index, (model, pools) in enumerate(state):
            free = 8 - sum(specs[name].template.ranks for name in pools)
            changes = [pools.replace(name, "", 1) for name in pools if counts[name] > fewest_ready(specs[name])]
            for name, spec in specs.items():
                fits = spec.template.ranks <= free and spec.placement.gpu_model in ("", model)
                # with more groups than this, the pool could as well stop one first
                if fits and counts[name] <= fewest_ready(spec):
                    changes.append("".join(sorted(pools + name)))
            for changed in changes:
                successor = tuple(sorted([*state[:index], (model, changed), *state[index + 1 :]]))
                if successor not in seen:
                    seen.add(successor)
                    stack.append(successor)
    return False


def settle(cluster):
    """Run until nothing happens any more, and return the statuses of the incomplete pools."""
    quiet_since = cluster.now
    while cluster.now < 7200:
        actions = len(cluster.log)
        if len(cluster.run(30).log) > actions:
            quiet_since = cluster.now
        waiting = [pool.status for pool in cluster.pools.values() if pool.status.state != "complete"]
        if not waiting or cluster.now - quiet_since >= 120:
            return waiting
    raise AssertionError("groups keep moving")


def check_seed(seed):
    cluster = apply_pools(seed)
    while waiting := settle(cluster):
        assert not can_fit_without_downtime(cluster), f"{seed=}: {waiting[0].message}"
        commands = [re.search(r"`infctl drain (.+) --allow-below-min", status.hint) for status in waiting]
        assert all(commands), f"{seed=}: no way out is offered"
        for name in commands[0][1].split():
            cluster.set_group(name.removeprefix("group/"), ready=False, drained_by=DrainedBy.OPERATOR)
    wanted = {name: pool.spec.roles["unified"].replicas for name, pool in cluster.pools.items()}
    assert Counter(group.pool for group in cluster.ready()) == wanted, f"{seed=}"
    if seed % 2 == 0:
        assert cluster.did(Drain) == [], f"{seed=}: pools that were applied together had to move"


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seeds", [[*range(60), *HARD_SEEDS], pytest.param(range(1000), marks=pytest.mark.long)])
def test_pools_fit_whatever_their_names_and_order(seeds):
    for seed in seeds:
        check_seed(seed)
