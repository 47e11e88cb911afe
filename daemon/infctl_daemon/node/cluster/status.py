"""Writes status keys in the background, coalescing changes. A failed write is retried with the newest value."""

from __future__ import annotations

import asyncio
import contextlib

from infctl.domain.errors import StoreError
from infctl.ports.store import Compare, Delete, Store

SPACING = 0.1


class StatusWriter:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._wanted: dict[str, bytes | Compare] = {}  # a value, or the condition of a delete
        self._written: dict[str, bytes] = {}
        self._work = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def set(self, key: str, value: bytes, compare: bytes | None = None) -> None:
        """Schedule a write if the value has changed. `compare` is the value without its timestamp."""
        mark = compare if compare is not None else value
        if self._written.get(key) == mark and key not in self._wanted:
            return
        self._written[key] = mark
        self._schedule(key, value)

    def delete(self, key: str, unless: str) -> None:
        """Schedule a delete in place of any pending write. It is skipped if the key `unless` exists by then."""
        self._written.pop(key, None)
        self._schedule(key, Compare.absent(unless))

    def _schedule(self, key: str, wanted: bytes | Compare) -> None:
        self._wanted[key] = wanted
        self._idle.clear()
        self._work.set()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            await self._work.wait()
            self._work.clear()
            for key in list(self._wanted):
                value = self._wanted.pop(key)
                try:
                    if isinstance(value, Compare):
                        await self._store.txn([value], [Delete(key)])
                    else:
                        await self._store.put(key, value)
                except StoreError:
                    self._wanted.setdefault(key, value)
                    self._work.set()
                    await asyncio.sleep(1.0)
            if not self._wanted:
                self._idle.set()
            await asyncio.sleep(SPACING)

    async def flush(self, timeout: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout)
