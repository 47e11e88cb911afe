"""No lease is given many keys."""

import asyncio
from collections import Counter

from infctl.store.lease_keeper import LeaseKeeper
from infctl_daemon.gateway.journal.leases import KEYS_PER_LEASE, LeasePool, RotatingLease
from infctl_daemon.gateway.journal.writer import JournalWriter
from tests.support.store.memory_store import MemoryStore


async def test_a_rotating_lease_is_replaced_when_it_has_enough_keys():
    store = MemoryStore()
    lease = RotatingLease(store, ttl=900, interval=3600)
    journal = JournalWriter(store)
    task = asyncio.create_task(lease.run())
    for number in range(1000):
        journal.put(f"/{number}", b"", lease.current)
        if number % 50 == 49:
            await asyncio.sleep(0.001)
            await journal.drain(30)
    task.cancel()
    keys = Counter(kv.lease for kv in store.under("/"))
    assert keys.total() == 1000 and max(keys.values()) <= KEYS_PER_LEASE + 50


async def test_a_pool_reuses_the_room_of_ended_streams():
    pool = LeasePool(MemoryStore(), 60, lambda: None)
    leases = {pool.assign(f"r{number}") for number in range(3 * KEYS_PER_LEASE)}
    for number in range(3 * KEYS_PER_LEASE):
        pool.release(f"r{number}")
        assert pool.assign(f"s{number}") in leases
    assert len(leases) == 3


async def test_frequent_checks_do_not_keep_a_lease_from_being_renewed():
    async with LeaseKeeper(MemoryStore(), 600) as keeper, asyncio.timeout(10):
        first_deadline = keeper.deadline
        while keeper.deadline == first_deadline:
            keeper.renew_soon()
            await asyncio.sleep(0)
        assert keeper.deadline > first_deadline
