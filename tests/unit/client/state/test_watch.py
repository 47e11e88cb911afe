"""A watched snapshot equals a fresh read after any sequence of writes, deletes and compactions."""

import asyncio
from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from infctl.client.state.read import EVERYTHING, read_prefixes
from infctl.client.state.watch import LiveSnapshot, following, load_and_watch
from infctl.ports.store import Delete, Interrupted, Relist
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.view.state.reducer import change
from infctl.view.state.snapshot import Snapshot
from tests.cli.conftest import K, cluster
from tests.support.store.memory_store import MemoryStore


async def wait_for_revision(live: LiveSnapshot, revision: int) -> None:
    async with asyncio.timeout(20):
        while live.snapshot.revision < revision:
            await live.next_changes()


async def test_watched_snapshot_equals_a_fresh_read() -> None:
    store = MemoryStore()
    records = cluster()
    early = list(records.items())[::2]
    late = list(records.items())[1::2]
    for key, record in early:
        await store.put(key, encode(record))
    async with following(store, K, EVERYTHING) as live:
        for key, record in late:
            await store.put(key, encode(record))
        for key, _ in early:
            await store.txn([], [Delete(key)])
        last = await store.put(K.pool_spec("q"), b"not ours")
        last = await store.put(K.event("last"), encode(records[K.event("e1")]))
        await wait_for_revision(live, last)
        fresh = await read_prefixes(store, K, EVERYTHING)
        fresh.unreadable = ()
        fresh.revision = live.snapshot.revision
        assert live.snapshot == fresh


async def test_changes_are_coalesced_and_outages_reported() -> None:
    store = MemoryStore()
    pool = cluster()[K.pool_spec("p")]
    async with following(store, K, ("pools",)) as live:
        for name in ("x", "y", "x"):
            await store.put(K.pool_spec(name), encode(pool))
        changed: set[tuple[str, ...]] = set()
        while len(changed) < 2:
            changed |= await live.next_changes()
        assert changed == {("pools", "x", "spec"), ("pools", "y", "spec")}
        live._apply_item(K, "pools", Interrupted("no member answers"))
        assert (await live.next_changes(), live.outage) == (frozenset(), "no member answers")
        live._apply_item(K, "pools", Relist((), 99))
        assert (await live.next_changes(), live.outage, live.snapshot.pools) == (frozenset({("pools",)}), "", {})


async def test_streams_are_loaded_last() -> None:
    store = MemoryStore()
    records = cluster()
    for key, record in records.items():
        await store.put(key, encode(record))
    async with load_and_watch(store, K, EVERYTHING) as live, asyncio.timeout(20):
        while live.missing:
            await live.next_changes()
            assert not live.snapshot.streams or live.missing <= {"streams"}
        fresh = await read_prefixes(store, K, EVERYTHING)
        assert live.snapshot.streams == fresh.streams != {}


@given(st.permutations(list(cluster())))
def test_deleting_every_key_empties_the_snapshot(order: Iterable[str]) -> None:
    snapshot = Snapshot()
    records = cluster()
    keys = Keys("golden")
    for key in order:
        change(snapshot, keys.parts(key), encode(records[key]), 7)
    assert snapshot != Snapshot()
    for key in order:
        change(snapshot, keys.parts(key), None, 8)
    assert snapshot == Snapshot()
