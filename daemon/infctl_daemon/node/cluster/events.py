"""Writes operator-facing events to the store in order, at most once each, without blocking the caller.

Events are kept for about ten minutes. During a store outage they wait in a bounded queue that drops the oldest.
Duplicates within 30 seconds are suppressed.
"""

import asyncio
import contextlib
from collections import deque
from typing import Any

from infctl.domain.errors import LeaseLost, StoreError
from infctl.ports.store import Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord
from infctl.store.stamp import event_id, now_text
from infctl_daemon.node.cluster.leases import RotatingLease

MAX_QUEUED_EVENTS = 1000
DUPLICATE_WINDOW_SECONDS = 30.0


class EventWriter:
    def __init__(self, store: Store, keys: Keys, node: str) -> None:
        self._store = store
        self._keys = keys
        self._actor = f"node/{node}"
        self._lease = RotatingLease(store)
        self._queue: deque[tuple[str, EventRecord]] = deque(maxlen=MAX_QUEUED_EVENTS)
        self._emitted_at: dict[tuple[str, ...], float] = {}
        self._has_work = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def emit(
        self, kind: str, subject: str, *, reason: str = "", message: str = "", fault_id: str = "", **fields: Any
    ) -> None:
        """Queue one event. Never waits."""
        now = asyncio.get_running_loop().time()
        identity = (kind, subject, message, str(fields.get("launch", "")))
        if now - self._emitted_at.get(identity, -DUPLICATE_WINDOW_SECONDS) < DUPLICATE_WINDOW_SECONDS:
            return
        self._emitted_at = {other: at for other, at in self._emitted_at.items() if now - at < DUPLICATE_WINDOW_SECONDS}
        self._emitted_at[identity] = now
        record = EventRecord(
            at=now_text(),
            kind=kind,
            subject=subject,
            actor=self._actor,
            reason=reason,
            fault_id=fault_id,
            message=message,
            fields=fields,
        )
        self._queue.append((event_id(), record))
        self._idle.clear()
        self._has_work.set()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            while self._queue:
                if not await self._write_oldest():
                    await asyncio.sleep(1.0)
            self._idle.set()

    async def _write_oldest(self) -> bool:
        name, record = self._queue[0]
        try:
            # the key is fixed when the event is queued, so a retry is idempotent
            await self._store.put(self._keys.event(name), encode(record), lease=await self._lease.get())
        except LeaseLost:
            self._lease.forget()
            return True
        except StoreError:
            return False
        if self._queue and self._queue[0][0] == name:
            self._queue.popleft()
        return True

    async def flush(self, timeout: float) -> None:
        """Wait up to `timeout` for the queue to empty."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout)
