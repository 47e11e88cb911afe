"""Lists what a drill can target: groups, streams and gateways, and on a local cluster their processes."""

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
    snapshot = await read_available(
        target.store, target.keys, ("groups", "endpoints", "gateways", "streams", "nodes", "pools")
    )
    running = [record for record in snapshot.streams.values() if record.state not in TERMINAL]
    streams_by_launch = Counter(record.launch for record in running)
    policy = (await read_policy(target.store, target.keys)).policy
    if (cluster := target.cluster) is None:
        return ClusterLayout(
            groups=tuple(
                _group(snapshot, name, streams_by_launch)
                for name, spec in sorted(snapshot.groups.items())
                if spec.pool == target.pool
            ),
            gateways=tuple(Gateway(name, REMOTE) for name in group_workers(snapshot.gateways)),
            allows=policy.drills.enabled,
            live=True,
            pool=_pool(snapshot, target.pool),
            waits_for_launch=target.pool in snapshot.pools and snapshot.pools[target.pool].launch_wait > 0,
        )
    streams_by_gateway = Counter(record.owner for record in running)
    lines = lines_of(cluster.layout.root) if cluster.wired else {}
    gateways = [
        Gateway(name, _process(f"gateway/{name}", record), streams_by_gateway[name], lines.get(process, ()))
        for process, name in cluster.gateways.items()
        if name in snapshot.gateways and (record := cluster.processes.alive(process)) is not None
    ]
    daemon = cluster.processes.alive(NODED)
    valkey = cluster.processes.alive(VALKEY)
    nodes = [
        Node(name, _process(f"the daemon of node/{name}", record), lines.get(process, ()))
        for process, name in cluster.nodes.items()
        if (record := cluster.processes.alive(process)) is not None
    ]
    return ClusterLayout(
        groups=tuple(
            _with_processes(snapshot, _group(snapshot, name, streams_by_launch), lines.get(name, ()))
            for name in sorted(snapshot.groups)
        ),
        gateways=tuple(gateways),
        etcd=tuple(
            Process(name, member.pid, member.start_ticks) for name, member in sorted(cluster.etcd.running.items())
        ),
        daemon=_process("the node daemon", daemon) if daemon else None,
        nodes=tuple(nodes),
        allows=policy.drills.enabled,
        pool=_pool(snapshot, POOL),
        waits_for_launch=POOL in snapshot.pools and snapshot.pools[POOL].launch_wait > 0,
        paired=cluster.paired,
        request_store=_process(VALKEY, valkey) if valkey else None,
        kv_store=cluster.kv_store and all(endpoint.kv_identity for endpoint in snapshot.endpoints.values()),
    )


def _pool(snapshot: Snapshot, name: str) -> Pool | None:
    if (spec := snapshot.pools.get(name)) is None or not spec.roles:
        return None
    paused = snapshot.pause is not None or (name in snapshot.rollouts and snapshot.rollouts[name].paused)
    return Pool(name, is_settled(snapshot, name), paused or bool(spec.rollout.canary and not spec.rollout.auto_promote))


def _group(snapshot: Snapshot, name: str, streams_by_launch: Counter[str]) -> Group:
    status = snapshot.group_status.get(name)
    endpoint = snapshot.endpoints.get(name)
    launch = status.launch if status else ""
    ready = endpoint is not None and endpoint.state == "ready" and endpoint.launch == launch
    gpus = [Gpu(gpu.name, gpu.node, gpu.record.pci) for gpu in every_gpu(snapshot) if name in gpu.record.groups]
    spec = snapshot.groups[name]
    replica = bool(spec.template_hash)
    return Group(
        name,
        launch,
        ready,
        streams_by_launch[launch],
        gpus=tuple(gpus),
        node=spec.node,
        replica=replica,
        role=spec.role,
    )


def _with_processes(snapshot: Snapshot, group: Group, lines: tuple[str, ...]) -> Group:
    """Add the group's local processes."""
    status = snapshot.group_status.get(group.name)
    ranks: list[Process] = []
    processes: list[Process] = []
    with contextlib.suppress(NotFound):
        process_tree = tree(status.pid if status else 0)
        ranks = [
            live for process, title in process_tree.ranks if (live := _process_if_alive(title, process)) is not None
        ]
        processes = [live for process in process_tree.processes if (live := _process_if_alive("", process)) is not None]
    return replace(group, ranks=tuple(ranks), processes=tuple(processes), lines=lines)


def _process_if_alive(title: str, process: psutil.Process) -> Process | None:
    with contextlib.suppress(psutil.Error):
        title = title or process.name()
        start = start_ticks(process.pid)
        if start is not None and process.is_running():
            return Process(title, process.pid, start)
    return None


def _process(title: str, record: ProcessRecord) -> Process:
    return Process(title, record.pid, record.start)
