"""`infctl top`: samples load from a watched snapshot and from the daemons' GPU samples."""

import asyncio
from collections.abc import AsyncGenerator, Container
from dataclasses import dataclass, field

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.client.state.watch import following
from infctl.domain.errors import InfctlError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeLease
from infctl.view.documents.build import Doc
from infctl.view.gpu.sample import LiveGpus
from infctl.view.state.snapshot import Snapshot
from infctl.view.top.loads import ASKS_DAEMONS, NEEDS, TopKind, loads

CONCURRENCY = 16  # concurrent daemon queries
DAEMON_TIMEOUT_S = 3.0  # seconds; keeps one slow daemon from delaying the rest


@dataclass(frozen=True, slots=True)
class TopSample:
    """`errors` holds daemon errors by node. `away` is set while etcd is unreachable and the data is stale."""

    items: list[Doc]
    revision: int
    errors: dict[str, str] = field(default_factory=dict)
    away: str = ""


async def sample_loads(
    store: Store, keys: Keys, cluster_target: ClusterTarget, kind: TopKind, interval: float
) -> AsyncGenerator[TopSample]:
    """Yield a sample now and then every `interval` seconds. Raises StoreError."""
    async with following(store, keys, NEEDS[kind]) as live:
        while True:
            samples: dict[str, LiveGpus] = {}
            errors: dict[str, str] = {}
            if kind in ASKS_DAEMONS:
                samples, errors = await fetch_gpu_samples(live.snapshot, cluster_target)
            yield TopSample(loads(live.snapshot, kind, samples), live.snapshot.revision, errors, live.outage)
            await asyncio.sleep(interval)


async def fetch_gpu_samples(
    snapshot: Snapshot, cluster_target: ClusterTarget, only: Container[str] | None = None
) -> tuple[dict[str, LiveGpus], dict[str, str]]:
    """Return GPU samples and errors by node, for all nodes with GPUs or `only` these."""
    semaphore = asyncio.Semaphore(CONCURRENCY)
    samples: dict[str, LiveGpus] = {}
    errors: dict[str, str] = {}

    async def fetch_sample(lease: NodeLease) -> None:
        async with semaphore:
            try:
                async with asyncio.timeout(DAEMON_TIMEOUT_S), open_daemon(lease, cluster_target) as api:
                    samples[lease.node] = await api.gpus()
            except InfctlError as error:
                errors[lease.node] = error.message
            except TimeoutError:
                errors[lease.node] = f"no response within {DAEMON_TIMEOUT_S:g} s"

    leases = [
        lease
        for node, lease in snapshot.node_leases.items()
        if (only is None or node in only) and (status := snapshot.node_status.get(node)) and status.gpus
    ]
    await asyncio.gather(*(fetch_sample(lease) for lease in leases))
    return samples, errors
