"""The cluster that a drill runs on: the dev cluster, a temporary one or a live one.

Invariant: the CLI injects faults only into processes that `dev up` or this drill started. On a live cluster the daemons
inject them, if the policy allows it.
"""

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.client.api_key import read_api_key
from infctl.client.cluster_store import ClusterStore
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.local.cluster import LocalCluster
from infctl.client.local.dev import dev_cluster
from infctl.client.local.plan import MODEL, Engine, Layout, read_facts
from infctl.client.ops.policy import read_policy
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys

# size of a temporary cluster; enough for every drill
ETCD_MEMBERS = 3
GATEWAYS = 2


@dataclass(frozen=True, slots=True)
class DrillTarget:
    """`cluster` is the local cluster, or None for a live one, where only `pool` is affected and other clients may be
    active. The drill's clients send `headers` and trust `ca`; daemons receive `reason`.
    """

    store: Store
    keys: Keys
    where: str
    connection: ClusterTarget
    cluster: LocalCluster | None = None
    model: str = MODEL
    pool: str = ""
    exact: bool = True
    reason: str = "drill"
    headers: Mapping[str, str] = field(default_factory=dict)
    ca: str = ""


def is_dev(cluster_target: ClusterTarget) -> bool:
    """Return whether this is the cluster that `infctl dev up` started on this machine."""
    cluster = dev_cluster()
    dev_endpoints = read_facts(cluster.layout).get("endpoints") or []
    return set(cluster_target.endpoints) <= set(dev_endpoints) and bool(cluster.etcd.running)


@asynccontextmanager
async def open_dev_target(cluster_target: ClusterTarget) -> AsyncIterator[DrillTarget]:
    """Target the dev cluster."""
    cluster = dev_cluster()
    async with EtcdStore(cluster_target.endpoints) as store:
        yield DrillTarget(store, cluster.keys, "the dev cluster", cluster_target, cluster)


@asynccontextmanager
async def open_live_target(
    cluster_target: ClusterTarget, pool: str, *, harmless: bool = False
) -> AsyncIterator[DrillTarget]:
    """Target one pool of a live cluster, by default its only pool. Raises Conflict, NotFound or UsageError.

    The policy must allow drills, unless they are `harmless`.
    """
    async with open_cluster(cluster_target) as (store, keys):
        if not harmless and not (await read_policy(store, keys)).policy.drills.enabled:
            raise Conflict(
                f"{cluster_target.origin} is not the local dev cluster, and its policy does not allow drills",
                reason="DrillsNotAllowed",
                hint="set spec.drills.enabled with infctl policy edit, or use --fresh for a temporary cluster",
            )
        snapshot = await read_prefixes(store, keys, ("pools", "endpoints"))
        name = pool.removeprefix("pool/") or (next(iter(snapshot.pools)) if len(snapshot.pools) == 1 else "")
        if name not in snapshot.pools:
            pool_names = ", ".join(sorted(snapshot.pools)) or "none"
            raise NotFound(
                f"no pool {name!r}" if name else "name the pool to drill", hint=f"pass --pool with one of: {pool_names}"
            )
        exact = all(endpoint.deterministic for endpoint in snapshot.endpoints.values() if endpoint.pool == name)
        key = read_api_key()
        headers = {"authorization": f"Bearer {key}"} if key else {}
        ca = str(cluster_target.tls.ca or "") if cluster_target.tls else ""
        description = f"pool/{name} of {cluster_target.origin}"
        yield DrillTarget(
            store,
            keys,
            description,
            cluster_target,
            model=snapshot.pools[name].model,
            pool=name,
            exact=exact,
            headers=headers,
            ca=ca,
        )


@asynccontextmanager
async def open_fresh_target(
    engine: Engine,
    on_progress: Callable[[str], None],
    *,
    single: bool = False,
    wired: bool = False,
    replicated: bool = False,
    kv_store: bool = False,
    paired: bool = False,
    request_store: bool = False,
) -> AsyncIterator[DrillTarget]:
    """Target a temporary cluster, removed on exit. For the options, see `LocalCluster`."""
    root = Path(tempfile.mkdtemp(prefix="infctl-drill-"))
    gpus = engine is Engine.SIM and not (replicated or paired)
    cluster = LocalCluster(
        Layout(root),
        on_progress,
        etcd_members=1 if paired else ETCD_MEMBERS,
        gateways=1 if paired else GATEWAYS,
        gpus=gpus,
        single=single,
        wired=wired,
        replicated=replicated,
        kv_store=kv_store,
        paired=paired,
        request_store=request_store,
    )
    try:
        addresses = await cluster.start(engine)
        async with ClusterStore(addresses.endpoints, cluster.keys) as store:
            connection = ClusterTarget(addresses.endpoints, cluster.keys.cluster, "--fresh")
            yield DrillTarget(store, cluster.keys, f"a fresh cluster ({engine})", connection, cluster)
    finally:
        await asyncio.shield(_clean(cluster, root))


async def _clean(cluster: LocalCluster, root: Path) -> None:
    try:
        await cluster.stop(hurry=True)
    finally:
        await asyncio.to_thread(shutil.rmtree, root, True)
