"""Polls etcd's latency and leader in the background."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from infctl.domain.errors import StoreDenied, StoreError
from infctl.ports.store import Store
lazy from infctl.adapters.etcd import EtcdStore
lazy from infctl.adapters.etcd.admin import EtcdAdmin

POLL_INTERVAL_S = 3.0
POLL_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class EtcdStatus:
    """Response time in seconds, the leader's name ("" if unknown) and the member count."""

    seconds: float
    leader: str = ""
    members: int = 0


@asynccontextmanager
async def poll_status(store: Store, latest: list[EtcdStatus | None]) -> AsyncIterator[asyncio.Event]:
    """Keep the latest status in `into[0]`; None while etcd is unreachable. The event is set after the first poll."""
    polled = asyncio.Event()
    task = asyncio.create_task(_poll(store, latest, polled), name="etcd look")
    task.add_done_callback(lambda _: polled.set())
    try:
        yield polled
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _poll(store: Store, latest: list[EtcdStatus | None], polled: asyncio.Event) -> None:
    names: dict[int, str] = {}
    while True:
        try:
            began = time.monotonic()
            status = await store.status(timeout=POLL_TIMEOUT_S)
            latency = time.monotonic() - began
            if isinstance(store, EtcdStore) and status.leader > 0 and status.leader not in names:
                with suppress(StoreDenied):  # a few releases reserve it for root
                    names = {
                        member.id: member.name for member in await EtcdAdmin(store).members(timeout=POLL_TIMEOUT_S)
                    }
            latest[0] = EtcdStatus(latency, names.get(status.leader, ""), len(names))
        except StoreError:
            latest[0] = None
        polled.set()
        await asyncio.sleep(POLL_INTERVAL_S)
