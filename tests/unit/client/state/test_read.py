"""A snapshot is read at one revision, despite concurrent writes and compactions."""

from typing import Any

import pytest

from infctl.client.state.read import EVERYTHING, read_prefixes, read_snapshot
from infctl.domain.errors import Compacted
from infctl.ports.store import RangeResult
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, PoolSpec
from infctl.view.kinds import Kind
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("c")


class BusyStore(MemoryStore):
    """Before each range somebody writes another event; the first `gone` ranges at an old revision find it compacted."""

    def __init__(self, gone: int = 0) -> None:
        super().__init__()
        self.ranges = 0
        self._gone = gone

    async def range(self, prefix: str, **options: Any) -> RangeResult:
        self.ranges += 1
        event = EventRecord(at="t", kind="k", subject="s", actor="a")
        await self.put(KEYS.event(f"e{self.ranges}"), encode(event))
        if options.get("revision") and self._gone:
            self._gone -= 1
            raise Compacted("gone", compact_revision=1)
        return await super().range(prefix, **options)


async def test_concurrent_writes_are_excluded() -> None:
    store = BusyStore()
    await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    snapshot = await read_snapshot(store, KEYS, [Kind.POOL, Kind.EVENT])
    assert list(snapshot.pools) == ["p"]
    assert list(snapshot.events) == ["e1"]
    assert store.ranges == 5
    assert snapshot.revision < await store.put("x", b"")


async def test_compacted_read_is_retried() -> None:
    snapshot = await read_prefixes(BusyStore(gone=2), KEYS, EVERYTHING)
    assert len(snapshot.events) == 5
    with pytest.raises(Compacted):
        await read_prefixes(BusyStore(gone=3), KEYS, EVERYTHING)


async def test_unreadable_record_is_listed_and_skipped() -> None:
    store = MemoryStore()
    await store.put(KEYS.pool_spec("bad"), b"{}")
    await store.put(KEYS.pool_spec("good"), encode(PoolSpec(name="good", model="m")))
    snapshot = await read_snapshot(store, KEYS, [Kind.POOL])
    assert list(snapshot.pools) == ["good"]
    assert snapshot.unreadable == (KEYS.pool_spec("bad"),)
