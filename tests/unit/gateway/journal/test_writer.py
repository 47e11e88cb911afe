"""The journal writes the newest value of each key in batches, and survives an etcd outage."""

import asyncio
import contextlib

from infctl.adapters.memory_store import MemoryStore
from infctl_daemon.gateway.journal import writer as module
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until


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


async def test_values_of_one_moment_go_in_one_transaction():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for i in range(50):
            journal.put(f"/k{i}", b"v", lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert store.sizes == [50]
    assert (await store.get("/k7")).lease == lease.id


async def test_no_transaction_is_larger_than_the_bound():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for i in range(350):
            journal.put(f"/k{i}", b"v", lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert max(store.sizes) <= module.BATCH and sum(store.sizes) == 350


async def test_large_values_are_spread_over_transactions_that_the_store_takes():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for i in range(4):
            journal.put(f"/k{i}", b"v" * 400_000, lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert store.sizes == [2, 2]


async def test_a_value_that_the_store_never_takes_does_not_hold_up_the_others():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for key, size in (("/a", 1), ("/fat", 1_600_000), ("/b", 1)):
            journal.put(key, b"v" * size, lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "the others are written")
    assert (journal.written, journal.dropped, journal.available) == (2, 1, True)


async def test_only_the_newest_value_of_a_key_is_written():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for i in range(20):
            journal.put("/k", str(i).encode(), lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert (await store.get("/k")).value == b"19" and store.sizes == [1]


async def test_while_the_store_is_away_values_wait_and_then_go_out():
    store = Counting()
    lease = await store.grant(60)
    store.unavailable = True
    async with running(store) as journal:
        journal.put("/k", b"1", lambda: lease.id)
        await until(lambda: not journal.available, 20, "it noticed")
        journal.put("/k", b"2", lambda: lease.id)
        assert journal.lag == 1
        store.unavailable = False
        await until(lambda: journal.lag == 0 and journal.available, 20, "everything written")
    assert (await store.get("/k")).value == b"2"


async def test_a_value_without_a_lease_waits_and_does_not_hold_up_others():
    store = Counting()
    lease = await store.grant(60)
    late = [0]
    async with running(store) as journal:
        journal.put("/late", b"1", lambda: late[0])
        journal.put("/now", b"1", lambda: lease.id)
        await until(lambda: journal.written == 1, 20, "the one with a lease is written")
        assert await store.get("/late") is None
        late[0] = lease.id
        await until(lambda: journal.lag == 0, 20, "the other follows")


async def test_a_lease_that_is_gone_costs_no_value():
    store = Counting()
    old = await store.grant(60)
    new = await store.grant(60)
    current = [old.id]
    await store.revoke(old.id)
    async with running(store) as journal:
        journal.put("/k", b"1", lambda: current[0])
        await asyncio.sleep(0.2)
        assert journal.lag == 1
        current[0] = new.id
        await until(lambda: journal.lag == 0, 20, "written under the new lease")
    assert (await store.get("/k")).lease == new.id


async def test_the_queue_is_bounded_and_counts_what_it_drops(monkeypatch):
    monkeypatch.setattr(module, "MAX_PENDING", 10)
    journal = JournalWriter(Counting())
    for i in range(15):
        journal.put(f"/k{i}", b"v", lambda: 0)
    assert journal.lag == 10 and journal.dropped == 5


async def test_the_end_of_a_stream_that_the_store_has_is_never_dropped(monkeypatch):
    monkeypatch.setattr(module, "MAX_PENDING", 10)
    store = Counting()
    lease = await store.grant(60)
    known, unknown = (
        [Fence(f"/streams/{name}{n}", "gw", 1, 1, lambda term: None) for n in range(12)] for name in ("known", "new")
    )
    async with running(store) as journal:
        for fence in known:
            journal.put(fence.key, b"runs", lambda: lease.id, fence)
            await until(lambda: journal.lag == 0, 20, "the store has it")
        store.unavailable = True
        for n, fence in enumerate(known):
            journal.put(fence.key, b"ended", lambda: lease.id, fence, last=True)
            journal.put(unknown[n].key, b"ended", lambda: 0, unknown[n], last=True)
            for event in range(20):
                journal.put(f"/events/{n}/{event}", b"v", lambda: 0)
        assert journal.lag <= len(known) + 10 and journal.dropped > 200
        store.unavailable = False
        await until(lambda: journal.written == 2 * len(known), 20, "every end is written")
    assert {(await store.get(fence.key)).value for fence in known} == {b"ended"}


async def test_who_waits_for_the_last_word_of_a_stream_has_it_with_the_next_write():
    store = Counting()
    lease = 0
    async with running(store) as journal:
        journal.put("/streams/r1", b"v", lambda: lease)
        await asyncio.wait_for(journal.settled("r2", 60), 20)
        waits = asyncio.create_task(journal.settled("r1", 60))
        await asyncio.sleep(0.1)
        assert not waits.done()
        lease = (await store.grant(60)).id
        await asyncio.wait_for(waits, 20)
        assert await store.get("/streams/r1")


async def test_who_drains_does_not_overtake_what_is_on_its_way():
    class Late(Counting):
        """Its first transaction takes long."""

        async def txn(self, compares, then, orelse=(), *, timeout=5.0):
            self.sizes.append(len(then))
            await asyncio.sleep(0.1 if len(self.sizes) == 1 else 0)
            return await MemoryStore.txn(self, compares, then, orelse, timeout=timeout)

    store = Late()
    lease = await store.grant(60)
    async with running(store) as journal:
        journal.put("/k", b"old", lambda: lease.id)
        await until(lambda: store.sizes, 15, "it is on its way")
        journal.put("/k", b"new", lambda: lease.id)
        await journal.drain(5)
        await asyncio.sleep(0.15)
    assert journal.lag == 0 and (await store.get("/k")).value == b"new"


async def test_many_values_fly_at_once_but_never_two_of_one_stream():
    class Slow(Counting):
        """Notes which streams are in each transaction that is under way."""

        def __init__(self):
            super().__init__()
            self.flying: list[set[str]] = []
            self.most = 0
            self.shared = False

        async def txn(self, compares, then, orelse=(), *, timeout=5.0):
            mine = {put.key.split("/")[2] for put in then}
            self.shared |= any(mine & other for other in self.flying)
            self.flying.append(mine)
            self.most = max(self.most, len(self.flying))
            await asyncio.sleep(0.01)
            self.flying.remove(mine)
            return await super().txn(compares, then, orelse, timeout=timeout)

    store = Slow()
    lease = await store.grant(60)
    fences = [Fence(f"/streams/{n}", "gw", 1, 1, lambda term: None) for n in range(400)]
    async with running(store) as journal:
        for place in range(3):
            for n, fence in enumerate(fences):
                journal.put(f"/tokens/{n}/{place}", b"v", lambda: lease.id, fence, fenced=place == 0)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert store.most > 2 and not store.shared
    assert journal.written == 1200 and max(store.sizes) <= module.BATCH


async def test_what_has_time_goes_with_the_next_that_has_none_or_else_by_itself(monkeypatch):
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        with monkeypatch.context() as patch:
            patch.setattr(module, "LEISURE", 600.0)
            for key in "abc":
                journal.put(key, b"v", lambda: lease.id, soon=key == "c")
                await asyncio.sleep(0.1)
            await until(lambda: journal.lag == 0, 20, "everything written")
            journal.put("asked", b"v", lambda: lease.id, soon=False)
            await journal.settled("asked", 20)
            assert store.sizes == [3, 1]
        journal.put("alone", b"v", lambda: lease.id, soon=False)
        await until(lambda: journal.lag == 0, 20, "that one, too")


async def test_a_value_that_cannot_be_made_is_dropped_and_the_others_are_written():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        journal.put("bad", lambda: b"%d" % (1 // 0), lambda: lease.id)
        journal.put("good", lambda: b"v", lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "nothing waits")
        assert (journal.dropped, journal.written) == (1, 1) and await store.get("good")
