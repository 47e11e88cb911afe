"""Runs a journal writer, on a store that can count its transactions."""

import asyncio
import contextlib

from infctl_daemon.gateway.journal.writer import JournalWriter
from tests.support.store.memory_store import MemoryStore


class Counting(MemoryStore):
    """Counts transactions and how many puts each had."""

    def __init__(self):
        super().__init__()
        self.sizes: list[int] = []

    async def txn(self, compares, then, orelse=(), *, timeout=5.0):
        self.sizes.append(len(then))
        return await super().txn(compares, then, orelse, timeout=timeout)


@contextlib.asynccontextmanager
async def running(store):
    journal = JournalWriter(store)
    task = asyncio.create_task(journal.run())
    try:
        yield journal
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
