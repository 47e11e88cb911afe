"""Writes operator-facing events to the store in order, at most once each, without blocking the caller.

Events are kept for about ten minutes. During a store outage they wait in a bounded queue that drops the oldest.
Duplicates within 30 seconds are suppressed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import Any

from infctl.domain.errors import LeaseLost, StoreError
from infctl.ports.store import Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import EventRecord
from infctl.store.stamp import event_id, now_text
from infctl_daemon.node.cluster.leases import RotatingLease

MAX_WAITING = 1000
REPEAT_AFTER = 30.0


class EventWriter:
    def __init__(self, store: Store, keys: Keys, node: str) -> None:
        self._store = store
        self._keys = keys
        self._actor = f"node/{node}"
        self._lease = RotatingLease(store)
        self._waiting: deque[tuple[str, EventRecord]] = deque(maxlen=MAX_WAITING)
        self._said: dict[tuple[str, ...], float] = {}
        self._work = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def emit(
        self, kind: str, subject: str, *, reason: str = "", message: str = "", fault_id: str = "", **fields: Any
    ) -> None:
        """Queue one event. Never waits."""
        now = asyncio.get_running_loop().time()
        word = (kind, subject, message, str(fields.get("launch", "")))
        if now - self._said.get(word, -REPEAT_AFTER) < REPEAT_AFTER:
            return
        self._said = {w: t for w, t in self._said.items() if now - t < REPEAT_AFTER}
        self._said[word] = now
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
        self._waiting.append((event_id(), record))
        self._idle.clear()
        self._work.set()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            await self._work.wait()
            self._work.clear()
            while self._waiting:
                if not await self._write_one():
                    await asyncio.sleep(1.0)
            self._idle.set()

    async def _write_one(self) -> bool:
        name, record = self._waiting[0]
        try:
            # the key is fixed when the event is queued, so a retry is idempotent
            await self._store.put(self._keys.event(name), encode(record), lease=await self._lease.get())
        except LeaseLost:
            self._lease.forget()
            return True
        except StoreError:
            return False
        if self._waiting and self._waiting[0][0] == name:
            self._waiting.popleft()
        return True

    async def flush(self, timeout: float) -> None:
        """Wait up to `timeout` for the queue to empty."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout)
