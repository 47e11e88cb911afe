"""Measures the CPU time of one full plan of the controller for 1,000 nodes with 8 GPUs each.

`python -m bench.run planner [--quick] [--json]`

Each cluster is planned from empty, when settled, and halfway through a rollout without a free GPU, which is the most
work. One more has a free GPU on every node, and must move groups to make room for a large one. In the last two,
enough GPUs are free but no moves help, so the search runs to its end.
The figures are the median and the longest of five plans. `--quick` uses 40 nodes.
"""

import time
from dataclasses import replace
from typing import Any

from bench.harness.report import make_report, quantile
from infctl.domain.operations.planner.actions import Create
from infctl.domain.operations.planner.cluster import Group, Load
from tests.support.fakes.model_cluster import ModelCluster, node, role

GPUS = 8
# pools, ranks of a group, hosts of a group
CLUSTERS = {"one pool, 1 GPU": (1, 1, 1), "one pool, 2 hosts": (1, 16, 2), "20 pools, 2 GPUs": (20, 2, 1)}
LOAD = Load(streams=4, tokens=4000, attempts=50, kv_usage=0.5, ttft_ms=200.0, itl_ms=20.0)


def timed(cluster: ModelCluster) -> dict[str, float]:
    cluster.store(cluster.plan())  # a new target is stored before anything follows from it
    cluster.now += 10.0
    memory = cluster.memory
    plan_ms = []
    for _ in range(5):
        began = time.thread_time()
        actions = cluster.plan().actions
        plan_ms.append((time.thread_time() - began) * 1000.0)
        cluster.memory = memory  # or only the first plan would search for room
    return {"p50": round(quantile(plan_ms, 0.5)), "max": round(max(plan_ms)), "actions": len(actions)}


def measure(nodes: int, pools: int, ranks: int, hosts: int) -> dict[str, dict[str, float]]:
    cluster = ModelCluster(*(node(f"n{n}", GPUS, rack=f"r{n // 20}") for n in range(nodes)))
    spec = role(nodes * GPUS // ranks // pools, ranks, hosts=hosts, spread_by="rack")

    def apply(version: str) -> None:
        for n in range(pools):
            cluster.apply(version, spec, name=f"pool{n}", max_unavailable=10, disruptions=10)

    apply("v1")
    figures = {"empty": timed(cluster)}
    for action in cluster.plan().actions:
        assert isinstance(action, Create)
        cluster.groups[action.group] = Group(
            action.group, action.pool, action.hosts, action.role, "v1", ready=True, phase="ready"
        )
    assert len(cluster.groups) == pools * spec.replicas
    users = {gpu: [group.name] for group in cluster.groups.values() for host in group.hosts for gpu in host.gpus}
    for old_node in list(cluster.nodes.values()):
        cluster.nodes[old_node.name] = replace(
            old_node, gpus=[replace(gpu, groups=users[gpu.uuid]) for gpu in old_node.gpus]
        )
    cluster.load = lambda group: LOAD
    figures["settled"] = timed(cluster)
    apply("v2")
    for name in list(cluster.groups)[::2]:
        cluster.set_group(name, template_hash="v2")
    figures["mid-rollout"] = timed(cluster)
    return figures


def measure_relocation(nodes: int, *, fits: bool) -> dict[str, float]:
    cluster = ModelCluster(*(node(f"n{n}", GPUS, "NVIDIA H100") for n in range(nodes)))
    cluster.apply("v1", role(nodes * (GPUS - 1), gpu_model="H100", max_per_node=0 if fits else GPUS - 1))
    cluster.store(cluster.plan())
    for action in cluster.plan().actions:
        assert isinstance(action, Create)
        cluster.groups[action.group] = Group(
            action.group, action.pool, action.hosts, action.role, "v1", ready=True, phase="ready"
        )
    cluster.apply("v1", role(nodes // GPUS, GPUS), name="large")
    cluster.store(cluster.plan())
    cluster.now += 10.0
    figures = timed(cluster)
    assert bool(cluster.plan().statuses["large"].roles["unified"].moves) == fits
    return figures


def measure_repacking(nodes: int) -> dict[str, float]:
    cluster = ModelCluster(*(node(f"n{n}", GPUS) for n in range(nodes)))
    for n in range(20):
        cluster.apply("v1", role(nodes // 8, 3), name=f"pool{n}")
    return timed(cluster)


async def run(argv: list[str], *, quick: bool) -> dict[str, Any]:
    nodes = 40 if quick else 1000
    results = {name: measure(nodes, *shape) for name, shape in CLUSTERS.items()}
    results["fragmented"] = {
        "making room": measure_relocation(nodes, fits=True),
        "no solution": measure_relocation(nodes, fits=False),
        "20 new pools": measure_repacking(nodes),
    }
    return make_report(results, ["infctl"])
