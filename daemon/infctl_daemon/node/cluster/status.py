"""Writes status keys in the background, coalescing changes. A failed write is retried with the newest value."""

import asyncio
import contextlib

from infctl.domain.errors import StoreError
from infctl.ports.store import Compare, Delete, Store

MIN_WRITE_INTERVAL = 0.1


class StatusWriter:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._pending: dict[str, bytes | Compare] = {}  # a value, or the condition of a delete
        self._written: dict[str, bytes] = {}
        self._has_work = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def set(self, key: str, value: bytes, compare: bytes | None = None) -> None:
        """Schedule a write if the value has changed. `compare` is the value without its timestamp."""
        content = compare if compare is not None else value
        if self._written.get(key) == content and key not in self._pending:
            return
        self._written[key] = content
        self._schedule(key, value)

    def delete(self, key: str, unless: str) -> None:
        """Schedule a delete in place of any pending write. It is skipped if the key `unless` exists by then.

        A `key` that ends with a slash stands for all keys below it.
        """
        self._written.pop(key, None)
        self._schedule(key, Compare.absent(unless))

    def _schedule(self, key: str, write: bytes | Compare) -> None:
        self._pending[key] = write
        self._idle.clear()
        self._has_work.set()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            for key in list(self._pending):
                value = self._pending.pop(key)
                try:
                    if isinstance(value, Compare):
                        await self._store.txn([value], [Delete(key, prefix=key.endswith("/"))])
                    else:
                        await self._store.put(key, value)
                except StoreError:
                    self._pending.setdefault(key, value)
                    self._has_work.set()
                    await asyncio.sleep(1.0)
            if not self._pending:
                self._idle.set()
            await asyncio.sleep(MIN_WRITE_INTERVAL)

    async def flush(self, timeout: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout)
