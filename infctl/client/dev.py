"""`infctl dev`: the cluster that stays. Up is idempotent; down stops only what up started, then forgets the context."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from infctl.adapters.etcd_cluster import SIZES, EmbeddedCluster
from infctl.client.local.cluster import NODED, LocalCluster, Running, Say, free_or_any
from infctl.client.local.plan import Engine, Layout, read_facts, read_json, write_facts
from infctl.config.context import Context, remove_context, save_context, state_home
from infctl.domain.errors import Conflict

CONTEXT = "dev"
MOST_GATEWAYS = 4


@dataclass(frozen=True, slots=True)
class Part:
    """One process of the dev cluster; `pid` is None while it does not run."""

    name: str
    pid: int | None
    where: str = ""


def dev_layout() -> Layout:
    return Layout(state_home() / "dev")


def _members(facts: dict[str, Any]) -> int:
    """How many etcd members the dev cluster has, or had when it was last up."""
    found = facts.get("etcd_members")
    return found if found in SIZES else 1


def dev_cluster(say: Say = lambda _: None, *, listen: str = "127.0.0.1:0") -> LocalCluster:
    """The dev cluster as it was last up."""
    layout = dev_layout()
    facts = read_facts(layout)
    return LocalCluster(
        layout, say, listen=listen, etcd_members=_members(facts), gateways=_gateways(facts), gpus=_gpus(facts)
    )


def _gateways(facts: dict[str, Any]) -> int:
    found = facts.get("gateways")
    return found if isinstance(found, int) and 1 <= found <= MOST_GATEWAYS else 1


def _gpus(facts: dict[str, Any]) -> bool:
    return facts.get("gpus") is True


async def up(
    engine: Engine,
    say: Say,
    etcd_members: int | None = None,
    gateways: int | None = None,
    gpus: bool | None = None,
    model: str = "",
) -> Running:
    """Start the cluster, or what is missing of it, and make `dev` the current context.

    Without `etcd_members` or `gateways` there are as many as last time, and one at first; `gpus`, simulated ones, are
    there as last time, and not at first.
    """
    layout = dev_layout()
    facts = read_facts(layout)
    had = _members(facts)
    members = etcd_members or had
    count = gateways or _gateways(facts)
    watched = _gpus(facts) if gpus is None else gpus
    cluster = LocalCluster(layout, say, listen=free_or_any(8080), etcd_members=members, gateways=count, gpus=watched)
    if watched != _gpus(facts) and cluster.book.alive(NODED) is not None:
        raise Conflict(
            f"a dev cluster with{'out' if watched else ''} GPUs runs already",
            reason="OtherGpus",
            hint="infctl dev down, then up",
        )
    if members != had and (LocalCluster(layout, say, etcd_members=had).etcd.running or cluster.book.alive(NODED)):
        raise Conflict(
            f"a dev cluster on {had} etcd member{'s' if had > 1 else ''} runs already",
            reason="OtherEtcd",
            hint="infctl dev down, then up",
        )
    before = facts.get("engine")
    if before not in (None, engine.value) and cluster.book.alive(NODED) is not None:
        raise Conflict(
            f"a dev cluster with engine {before} runs already", reason="OtherEngine", hint="infctl dev down, then up"
        )
    if facts.get("model", "") != model and cluster.book.alive(NODED) is not None:
        raise Conflict(
            "a dev cluster with another model runs already", reason="OtherEngine", hint="infctl dev down, then up"
        )
    layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    known = {"engine": engine.value, "etcd_members": members, "gateways": count, "gpus": watched, "model": model}
    write_facts(layout, known)
    running = await cluster.start(engine, model=model)
    write_facts(
        layout,
        known | {"endpoints": running.endpoints, "gateway": running.gateway, "admin": running.admin},
    )
    save_context(Context(CONTEXT, running.endpoints, cluster.keys.cluster), make_current=True)
    return running


def status() -> list[Part]:
    """Every process of the dev cluster, whether it runs, and where it can be reached."""
    cluster = dev_cluster()
    ports = read_json(cluster.layout.ports)
    etcds = cluster.etcd.running
    parts = []
    for name in cluster.etcd.members or ("etcd",):
        member = etcds.get(name)
        parts.append(Part(name, member.pid if member else None, member.endpoint if member else ""))
    for name in (NODED, *cluster.gateways):
        record = cluster.book.alive(name)
        where = f"http://{ports[name]}" if name in ports and record else ""
        parts.append(Part(name, record.pid if record else None, where))
    return parts


async def down(say: Say) -> list[str]:
    """Stop the cluster; returns what was stopped. Its data stays for the next up."""
    cluster = dev_cluster(say)
    stopped = await cluster.stop()
    for size in SIZES:  # whatever the facts say, if they could be read at all
        stopped += await EmbeddedCluster(cluster.layout.etcd(size), size).stop()
    remove_context(CONTEXT)
    return stopped
