"""A merged transaction gives each caller the result that it would have had alone."""

import asyncio

import pytest

from infctl.domain.errors import StoreError
from infctl.ports.store import Compare, Get, Put
from infctl_daemon.gateway.journal.txn_batch import MAX_BYTES, MAX_OPS, TxnBatcher, batches
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.journal.running_writer import Counting


async def test_concurrent_reads_are_merged() -> None:
    store = Counting()
    for number in range(100):
        await store.put(f"/k{number:03}", b"%d" % number)
    batcher = TxnBatcher(store)
    replies = await asyncio.gather(*(batcher.txn([], [Get(f"/k{n:03}"), Get("/none")]) for n in range(100)))
    sizes = store.sizes[100:]
    assert len(sizes) == 2 and max(sizes) <= MAX_OPS
    assert [(reply.gets[0][0].value, reply.gets[1]) for reply in replies] == [(b"%d" % n, ()) for n in range(100)]


async def test_failed_compare_affects_only_its_caller() -> None:
    store = MemoryStore()
    await store.put("/b", b"taken")
    batcher = TxnBatcher(store)
    replies = await asyncio.gather(*(batcher.txn([Compare.absent(k)], [Put(k, b"mine")]) for k in ("/a", "/b", "/c")))
    assert [reply.succeeded for reply in replies] == [True, False, True]
    assert [kv.value for kv in (await store.range("/")).kvs] == [b"mine", b"taken", b"mine"]


async def test_cancel_affects_one_caller_and_error_all() -> None:
    store = MemoryStore()
    batcher = TxnBatcher(store)
    first, second = (asyncio.create_task(batcher.txn([], [Put(key, b"x")])) for key in ("/a", "/b"))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).succeeded
    store.unavailable = True
    for error in await asyncio.gather(*(batcher.txn([], [Get("/a")]) for _ in range(3)), return_exceptions=True):
        assert isinstance(error, StoreError)
    store.unavailable = False
    assert (await batcher.txn([], [Get("/b")])).gets[0], "and it goes on"


@pytest.mark.parametrize(("count", "size"), [(0, 0), (3, 10), (250, 10), (5, MAX_BYTES // 2)])
def test_batches_respect_limits(count: int, size: int) -> None:
    puts = [Put(f"/{n}", b"x" * size) for n in range(count)]
    last = [Put("/last", b"")]
    transactions = batches(puts, last)
    assert last[0] in transactions[-1] and sorted(p.key for batch in transactions for p in batch) == sorted(
        p.key for p in puts + last
    )
    for batch in transactions:
        assert len(batch) <= MAX_OPS and sum(len(put.value) for put in batch) <= MAX_BYTES
    assert count > 3 or len(transactions) == 1
