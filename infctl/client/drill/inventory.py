"""Lists what a drill can target: groups, streams and gateways, and on a local cluster their processes."""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import replace

import psutil

from infctl.adapters.etcd_server import start_ticks
from infctl.client.drill.replicas import is_settled
from infctl.client.drill.target import DrillTarget
from infctl.client.local.cluster import NODED
from infctl.client.local.plan import POOL
from infctl.client.local.processes import ProcessRecord
from infctl.client.local.ranks import tree
from infctl.client.local.valkey import VALKEY
from infctl.client.local.wires import lines_of
from infctl.client.ops.policy import read_policy
from infctl.client.state.read import read_available
from infctl.domain.drill.plan import ClusterLayout, Gateway, Gpu, Group, Node, Pool, Process
from infctl.domain.errors import NotFound
from infctl.store.gateway_workers import group_workers
from infctl.view.describe.context import TERMINAL
from infctl.view.state.gpus import every_gpu
from infctl.view.state.snapshot import Snapshot

REMOTE = Process("", 0, 0)  # placeholder for a remote process


async def read_inventory(target: DrillTarget) -> ClusterLayout:
    """Read the current inventory. Raises StoreError."""
    s = await read_available(
        target.store, target.keys, ("groups", "endpoints", "gateways", "streams", "nodes", "pools")
    )
    running = [record for record in s.streams.values() if record.state not in TERMINAL]
    on = Counter(record.launch for record in running)
    policy = (await read_policy(target.store, target.keys)).policy
    if (cluster := target.cluster) is None:
        return ClusterLayout(
            groups=tuple(_group(s, name, on) for name, spec in sorted(s.groups.items()) if spec.pool == target.pool),
            gateways=tuple(Gateway(name, REMOTE) for name in group_workers(s.gateways)),
            allows=policy.drills.enabled,
            live=True,
            pool=_pool(s, target.pool),
            waits_for_launch=target.pool in s.pools and s.pools[target.pool].launch_wait > 0,
        )
    by = Counter(record.owner for record in running)
    lines = lines_of(cluster.layout.root) if cluster.wired else {}
    gateways = [
        Gateway(name, _process(f"gateway/{name}", record), by[name], lines.get(process, ()))
        for process, name in cluster.gateways.items()
        if name in s.gateways and (record := cluster.book.alive(process)) is not None
    ]
    daemon = cluster.book.alive(NODED)
    valkey = cluster.book.alive(VALKEY)
    nodes = [
        Node(name, _process(f"the daemon of node/{name}", record), lines.get(process, ()))
        for process, name in cluster.nodes.items()
        if (record := cluster.book.alive(process)) is not None
    ]
    return ClusterLayout(
        groups=tuple(_with_processes(s, _group(s, name, on), lines.get(name, ())) for name in sorted(s.groups)),
        gateways=tuple(gateways),
        etcd=tuple(Process(n, one.pid, one.start_ticks) for n, one in sorted(cluster.etcd.running.items())),
        daemon=_process("the node daemon", daemon) if daemon else None,
        nodes=tuple(nodes),
        allows=policy.drills.enabled,
        pool=_pool(s, POOL),
        waits_for_launch=POOL in s.pools and s.pools[POOL].launch_wait > 0,
        paired=cluster.paired,
        request_store=_process(VALKEY, valkey) if valkey else None,
        kv_store=cluster.kv_store and all(one.kv_identity for one in s.endpoints.values()),
    )


def _pool(s: Snapshot, name: str) -> Pool | None:
    if (spec := s.pools.get(name)) is None or not spec.roles:
        return None
    paused = s.pause is not None or (name in s.rollouts and s.rollouts[name].paused)
    return Pool(name, is_settled(s, name), paused or bool(spec.rollout.canary and not spec.rollout.auto_promote))


def _group(s: Snapshot, name: str, on: Counter[str]) -> Group:
    status = s.group_status.get(name)
    endpoint = s.endpoints.get(name)
    launch = status.launch if status else ""
    ready = endpoint is not None and endpoint.state == "ready" and endpoint.launch == launch
    gpus = [Gpu(gpu.name, gpu.node, gpu.record.pci) for gpu in every_gpu(s) if name in gpu.record.groups]
    spec = s.groups[name]
    replica = bool(spec.template_hash)
    return Group(name, launch, ready, on[launch], gpus=tuple(gpus), node=spec.node, replica=replica, role=spec.role)


def _with_processes(s: Snapshot, group: Group, lines: tuple[str, ...]) -> Group:
    """Add the group's local processes."""
    status = s.group_status.get(group.name)
    ranks: list[Process] = []
    every: list[Process] = []
    with contextlib.suppress(NotFound):
        found = tree(status.pid if status else 0)
        ranks = [made for process, title in found.ranks if (made := _living(title, process)) is not None]
        every = [made for process in found.every if (made := _living("", process)) is not None]
    return replace(group, ranks=tuple(ranks), processes=tuple(every), lines=lines)


def _living(title: str, process: psutil.Process) -> Process | None:
    with contextlib.suppress(psutil.Error):
        title = title or process.name()
        start = start_ticks(process.pid)
        if start is not None and process.is_running():
            return Process(title, process.pid, start)
    return None


def _process(title: str, record: ProcessRecord) -> Process:
    return Process(title, record.pid, record.start)
