"""`infctl top`: samples load from a watched snapshot and from the daemons' GPU samples."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Container
from dataclasses import dataclass, field

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.client.state.watch import following
from infctl.domain.errors import InfctlError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records import NodeLease
from infctl.view.documents.build import Doc
from infctl.view.gpu.sample import LiveGpus
from infctl.view.state.snapshot import Snapshot
from infctl.view.top.loads import ASKS_DAEMONS, NEEDS, TopKind, loads

CONCURRENCY = 16  # concurrent daemon queries
TIMEOUT = 3.0  # seconds; keeps one slow daemon from delaying the rest


@dataclass(frozen=True, slots=True)
class TopSample:
    """`silent` holds daemon errors by node. `away` is set while etcd is unreachable and the data is stale."""

    items: list[Doc]
    revision: int
    silent: dict[str, str] = field(default_factory=dict)
    away: str = ""


async def rounds(
    store: Store, keys: Keys, place: ClusterTarget, what: TopKind, every: float
) -> AsyncGenerator[TopSample, None]:
    """Yield a sample now and then every `every` seconds. Raises StoreError."""
    async with following(store, keys, NEEDS[what]) as live:
        while True:
            told: dict[str, LiveGpus] = {}
            silent: dict[str, str] = {}
            if what in ASKS_DAEMONS:
                told, silent = await fetch_gpu_samples(live.snapshot, place)
            yield TopSample(loads(live.snapshot, what, told), live.snapshot.revision, silent, live.away)
            await asyncio.sleep(every)


async def fetch_gpu_samples(
    s: Snapshot, place: ClusterTarget, only: Container[str] | None = None
) -> tuple[dict[str, LiveGpus], dict[str, str]]:
    """Return GPU samples and errors by node, for all nodes with GPUs or `only` these."""
    turns = asyncio.Semaphore(CONCURRENCY)
    told: dict[str, LiveGpus] = {}
    silent: dict[str, str] = {}

    async def one(lease: NodeLease) -> None:
        async with turns:
            try:
                async with asyncio.timeout(TIMEOUT), open_daemon(lease, place) as api:
                    told[lease.node] = await api.gpus()
            except InfctlError as error:
                silent[lease.node] = error.message
            except TimeoutError:
                silent[lease.node] = f"no response within {TIMEOUT:g} s"

    nodes = [
        lease
        for node, lease in s.node_leases.items()
        if (only is None or node in only) and (status := s.node_status.get(node)) and status.gpus
    ]
    await asyncio.gather(*(one(lease) for lease in nodes))
    return told, silent
