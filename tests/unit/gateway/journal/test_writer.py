"""The journal writes the newest value of each key in batches, and survives an etcd outage."""

import asyncio

from infctl.ports.store import Put
from infctl_daemon.gateway.journal import writer as module
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.journal.running_writer import Counting, running


async def test_simultaneous_puts_share_a_transaction():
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


async def test_large_values_are_split_over_transactions():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        for i in range(4):
            journal.put(f"/k{i}", b"v" * 400_000, lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert store.sizes == [2, 2]


async def test_oversized_value_is_dropped():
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


async def test_writes_wait_out_an_outage():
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


async def test_deletion_follows_a_write_that_is_on_its_way():
    class Slow(MemoryStore):
        async def txn(self, compares, then, orelse=(), *, timeout=5.0):
            if isinstance(then[0], Put):
                journal.delete("/k", lambda: lease.id)
                await asyncio.sleep(0.05)
            return await super().txn(compares, then, orelse, timeout=timeout)

    store = Slow()
    lease = await store.grant(60)
    async with running(store) as journal:
        journal.put("/k", b"v", lambda: lease.id)
        await until(lambda: journal.written == 2, 20, "both are written")
    assert await store.get("/k") is None


async def test_value_without_lease_blocks_no_others():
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


async def test_write_is_retried_with_a_new_lease():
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


async def test_final_record_is_never_dropped(monkeypatch):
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


async def test_settled_waits_for_the_write():
    store = Counting()
    lease = 0
    async with running(store) as journal:
        journal.put("/streams/r1", b"v", lambda: lease)
        await asyncio.wait_for(journal.wait_until_written("r2", 60), 20)
        settling = asyncio.create_task(journal.wait_until_written("r1", 60))
        await asyncio.sleep(0.1)
        assert not settling.done()
        lease = (await store.grant(60)).id
        await asyncio.wait_for(settling, 20)
        assert await store.get("/streams/r1")


async def test_drain_keeps_write_order():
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


async def test_concurrent_transactions_share_no_stream():
    class Slow(Counting):
        """Notes which streams are in each transaction that is under way."""

        def __init__(self):
            super().__init__()
            self.in_flight: list[set[str]] = []
            self.max_in_flight = 0
            self.shared = False

        async def txn(self, compares, then, orelse=(), *, timeout=5.0):
            streams = {put.key.split("/")[2] for put in then}
            self.shared |= any(streams & other for other in self.in_flight)
            self.in_flight.append(streams)
            self.max_in_flight = max(self.max_in_flight, len(self.in_flight))
            await asyncio.sleep(0.01)
            self.in_flight.remove(streams)
            return await super().txn(compares, then, orelse, timeout=timeout)

    store = Slow()
    lease = await store.grant(60)
    fences = [Fence(f"/streams/{n}", "gw", 1, 1, lambda term: None) for n in range(400)]
    async with running(store) as journal:
        for segment in range(3):
            for n, fence in enumerate(fences):
                journal.put(f"/tokens/{n}/{segment}", b"v", lambda: lease.id, fence, fenced=segment == 0)
        await until(lambda: journal.lag == 0, 20, "everything written")
    assert store.max_in_flight > 2 and not store.shared
    assert journal.written == 1200 and max(store.sizes) <= module.BATCH


async def test_deferred_write_joins_the_next_batch(monkeypatch):
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        with monkeypatch.context() as patch:
            patch.setattr(module, "BATCH_SECONDS", 600.0)
            for key in "abc":
                journal.put(key, b"v", lambda: lease.id, soon=key == "c")
                await asyncio.sleep(0.1)
            await until(lambda: journal.lag == 0, 20, "everything written")
            journal.put("asked", b"v", lambda: lease.id, soon=False)
            await journal.wait_until_written("asked", 20)
            assert store.sizes == [3, 1]
        journal.put("alone", b"v", lambda: lease.id, soon=False)
        await until(lambda: journal.lag == 0, 20, "that one, too")


async def test_unencodable_value_is_dropped():
    store = Counting()
    lease = await store.grant(60)
    async with running(store) as journal:
        journal.put("bad", lambda: b"%d" % (1 // 0), lambda: lease.id)
        journal.put("good", lambda: b"v", lambda: lease.id)
        await until(lambda: journal.lag == 0, 20, "nothing waits")
        assert (journal.dropped, journal.written) == (1, 1) and await store.get("good")
