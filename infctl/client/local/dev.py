"""`infctl dev`: a persistent local cluster. `up` is idempotent; `down` stops only what `up` started."""

from dataclasses import dataclass
from typing import Any

from infctl.adapters.etcd_cluster import SIZES, EmbeddedCluster
from infctl.client.local.cluster import NODED, ClusterAddresses, LocalCluster, OnProgress, free_or_any
from infctl.client.local.plan import Engine, Layout, read_facts, read_json, write_facts
from infctl.config.context import Context, remove_context, save_context, state_home
from infctl.domain.errors import Conflict

CONTEXT = "dev"
MAX_GATEWAYS = 4


@dataclass(frozen=True, slots=True)
class DevProcess:
    """A process of the dev cluster; `pid` is None if it is not running."""

    name: str
    pid: int | None
    where: str = ""


def dev_layout() -> Layout:
    return Layout(state_home() / "dev")


def _etcd_member_count(facts: dict[str, Any]) -> int:
    """Return the current or most recent number of etcd members."""
    count = facts.get("etcd_members")
    return count if count in SIZES else 1


def dev_cluster(on_progress: OnProgress = lambda _: None, *, listen: str = "127.0.0.1:0") -> LocalCluster:
    """Return the dev cluster with its most recent settings."""
    layout = dev_layout()
    facts = read_facts(layout)
    return LocalCluster(
        layout,
        on_progress,
        listen=listen,
        etcd_members=_etcd_member_count(facts),
        gateways=_gateway_count(facts),
        gpus=_has_gpus(facts),
    )


def _gateway_count(facts: dict[str, Any]) -> int:
    count = facts.get("gateways")
    return count if isinstance(count, int) and 1 <= count <= MAX_GATEWAYS else 1


def _has_gpus(facts: dict[str, Any]) -> bool:
    return facts.get("gpus") is True


async def up(
    engine: Engine,
    on_progress: OnProgress,
    etcd_members: int | None = None,
    gateways: int | None = None,
    gpus: bool | None = None,
    model: str = "",
) -> ClusterAddresses:
    """Start the cluster, or its missing processes, and make `dev` the current context.

    Options left as None keep their previous values: initially one etcd member, one gateway and no simulated GPUs.
    """
    layout = dev_layout()
    facts = read_facts(layout)
    previous_members = _etcd_member_count(facts)
    members = etcd_members or previous_members
    gateway_count = gateways or _gateway_count(facts)
    has_gpus = _has_gpus(facts) if gpus is None else gpus
    cluster = LocalCluster(
        layout, on_progress, listen=free_or_any(8080), etcd_members=members, gateways=gateway_count, gpus=has_gpus
    )
    if has_gpus != _has_gpus(facts) and cluster.processes.alive(NODED) is not None:
        raise Conflict(
            f"a dev cluster with{'out' if has_gpus else ''} GPUs is already running",
            reason="OtherGpus",
            hint="run infctl dev down first",
        )
    if members != previous_members and (
        LocalCluster(layout, on_progress, etcd_members=previous_members).etcd.running or cluster.processes.alive(NODED)
    ):
        raise Conflict(
            f"a dev cluster with {previous_members} etcd member{'s' if previous_members > 1 else ''} "
            "is already running",
            reason="OtherEtcd",
            hint="run infctl dev down first",
        )
    previous_engine = facts.get("engine")
    if previous_engine not in (None, engine.value) and cluster.processes.alive(NODED) is not None:
        raise Conflict(
            f"a dev cluster with engine {previous_engine} is already running",
            reason="OtherEngine",
            hint="run infctl dev down first",
        )
    if facts.get("model", "") != model and cluster.processes.alive(NODED) is not None:
        raise Conflict(
            "a dev cluster with another model is already running",
            reason="OtherEngine",
            hint="run infctl dev down first",
        )
    layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    settings = {
        "engine": engine.value,
        "etcd_members": members,
        "gateways": gateway_count,
        "gpus": has_gpus,
        "model": model,
    }
    write_facts(layout, settings)
    addresses = await cluster.start(engine, model=model)
    write_facts(
        layout,
        settings | {"endpoints": addresses.endpoints, "gateway": addresses.gateway, "admin": addresses.admin},
    )
    save_context(Context(CONTEXT, addresses.endpoints, cluster.keys.cluster), make_current=True)
    return addresses


def status() -> list[DevProcess]:
    """Return each process of the dev cluster with its pid and address."""
    cluster = dev_cluster()
    ports = read_json(cluster.layout.ports)
    etcds = cluster.etcd.running
    processes = []
    for name in cluster.etcd.members or ("etcd",):
        member = etcds.get(name)
        processes.append(DevProcess(name, member.pid if member else None, member.endpoint if member else ""))
    for name in (NODED, *cluster.gateways):
        record = cluster.processes.alive(name)
        url = f"http://{ports[name]}" if name in ports and record else ""
        processes.append(DevProcess(name, record.pid if record else None, url))
    return processes


async def down(on_progress: OnProgress) -> list[str]:
    """Stop the cluster and return what was stopped. Its data is kept for the next `up`."""
    cluster = dev_cluster(on_progress)
    stopped = await cluster.stop()
    for size in SIZES:  # try every size, in case the recorded one is wrong or unreadable
        stopped += await EmbeddedCluster(cluster.layout.etcd(size), size).stop()
    remove_context(CONTEXT)
    return stopped
