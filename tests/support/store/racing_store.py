"""An in-memory store on which a test decides who wins a race."""

from infctl.ports.store import Get
from tests.support.store.memory_store import MemoryStore


class RacingStore(MemoryStore):
    """Awaits `before_next_write()` once, after a writer has read and before its transaction applies."""

    before_next_write = None

    async def txn(self, compares, then, orelse=(), **options):
        rival = self.before_next_write
        if rival is not None and any(not isinstance(op, Get) for op in then):
            self.before_next_write = None
            await rival()
        return await super().txn(compares, then, orelse, **options)
