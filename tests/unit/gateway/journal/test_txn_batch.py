"""A merged transaction gives each caller the result that it would have had alone."""

import asyncio

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.errors import StoreError
from infctl.ports.store import Compare, Get, Put
from infctl_daemon.gateway.journal.txn_batch import MAX_BYTES, MAX_OPS, TxnBatcher, batches
from tests.unit.gateway.journal.test_writer import Counting


async def test_a_hundred_questions_of_one_moment_are_a_few_and_each_has_its_own_answer() -> None:
    store = Counting()
    for number in range(100):
        await store.put(f"/k{number:03}", b"%d" % number)
    together = TxnBatcher(store)
    told = await asyncio.gather(*(together.txn([], [Get(f"/k{n:03}"), Get("/none")]) for n in range(100)))
    sizes = store.sizes[100:]
    assert len(sizes) == 2 and max(sizes) <= MAX_OPS
    assert [(one.gets[0][0].value, one.gets[1]) for one in told] == [(b"%d" % n, ()) for n in range(100)]


async def test_one_that_cannot_hold_takes_nothing_from_the_others() -> None:
    store = MemoryStore()
    await store.put("/b", b"taken")
    together = TxnBatcher(store)
    told = await asyncio.gather(*(together.txn([Compare.absent(k)], [Put(k, b"mine")]) for k in ("/a", "/b", "/c")))
    assert [one.succeeded for one in told] == [True, False, True]
    assert [kv.value for kv in (await store.range("/")).kvs] == [b"mine", b"taken", b"mine"]


async def test_who_goes_away_leaves_the_others_their_answers_and_an_error_is_everybodys() -> None:
    store = MemoryStore()
    together = TxnBatcher(store)
    one, two = (asyncio.create_task(together.txn([], [Put(key, b"x")])) for key in ("/a", "/b"))
    await asyncio.sleep(0)
    one.cancel()
    assert (await two).succeeded
    store.unavailable = True
    for told in await asyncio.gather(*(together.txn([], [Get("/a")]) for _ in range(3)), return_exceptions=True):
        assert isinstance(told, StoreError)
    store.unavailable = False
    assert (await together.txn([], [Get("/b")])).gets[0], "and it goes on"


@pytest.mark.parametrize(("count", "size"), [(0, 0), (3, 10), (250, 10), (5, MAX_BYTES // 2)])
def test_what_is_too_much_for_one_transaction_goes_before_the_last(count: int, size: int) -> None:
    puts = [Put(f"/{n}", b"x" * size) for n in range(count)]
    last = [Put("/last", b"")]
    made = batches(puts, last)
    assert last[0] in made[-1] and sorted(p.key for some in made for p in some) == sorted(p.key for p in puts + last)
    for some in made:
        assert len(some) <= MAX_OPS and sum(len(put.value) for put in some) <= MAX_BYTES
    assert count > 3 or len(made) == 1
