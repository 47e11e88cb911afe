"""A store that loses writes leaves each stream with one owner, and no client with tokens that it cannot resume."""

import asyncio
import time

import pytest

from infctl.ports.store import Delete
from infctl_daemon.gateway.journal import renewal
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.silent_worker import BODY, grow, silent_worker
from tests.unit.gateway.stored_requests import KEY, record

STREAMED = BODY | {"stream": True}
RESUME = {"x-infctl-resume": "on"}


@pytest.mark.parametrize("order", ["aba", "bab"])
async def test_the_higher_term_wins_whoever_writes_first(order):
    store = MemoryStore()
    lease = (await store.grant(60)).id
    journal = JournalWriter(store, fence_all=True)
    fences = {owner: Fence(KEY, owner, 7, term, lambda term: None) for term, owner in enumerate("ab", 1)}
    for owner, fence in fences.items():
        journal.put(KEY, record(owner, fence.term), lambda: lease, fence)
        await journal.drain(20)
        await store.txn([], [Delete(KEY)])
    for owner in order:
        journal.put(f"/tokens/{owner}", b"x", lambda: lease, fences[owner])
        await journal.drain(20)
    stored = await store.get(KEY)
    assert (stored.value, fences["a"].gone, fences["b"].gone) == (record("b", 2), True, False)
    assert (await store.get("/tokens/b")).create_revision > stored.mod_revision


async def test_sync_tokens_wait_for_their_record():
    async with silent_worker() as (gateway, client):
        lease = gateway._live_lease.assign("any")
        lease_id = await until(lambda: lease.id, 10, "a lease")
        lease.id = 0
        async with client.post("/v1/completions", json=STREAMED, headers=RESUME | {"x-infctl-journal": "sync"}):
            (stream,) = gateway.registry.streams.values()
            grow(stream, 3)
            await gateway.journal.drain(0.3)
            assert not stream.released_tokens and not await gateway.renewal.can_be_taken_over(stream, 20)
            lease.id = lease_id
            await until(lambda: stream.released_tokens, 10, "the client gets them")
            assert await gateway.renewal.can_be_taken_over(stream, 20)


async def test_a_suspected_loss_alone_prevents_no_takeover():
    async with silent_worker() as (gateway, client), client.post("/v1/completions", json=STREAMED, headers=RESUME):
        (stream,) = gateway.registry.streams.values()
        await gateway.journal.drain(20)
        gateway.renewal.mark_all_lost()
        assert await gateway.renewal.can_be_taken_over(stream, 20)
        await gateway.store.txn([], [Delete(gateway.context.keys.prompt(stream.id))])
        assert not await gateway.renewal.can_be_taken_over(stream, 20)


async def test_nothing_of_a_stream_with_a_new_owner_is_written_again():
    async with silent_worker() as (gateway, client), client.post("/v1/completions", json=STREAMED, headers=RESUME):
        (stream,) = gateway.registry.streams.values()
        await gateway.journal.drain(20)
        await gateway.store.txn([], [Delete(gateway.context.keys.root, prefix=True)])
        await gateway.store.put(stream.fence.key, record("b", 2))
        gateway.renewal.mark_all_lost()
        await gateway.renewal.renew_due(0.0)
        await gateway.journal.drain(20)
        assert [kv.value for kv in (await gateway.store.range(gateway.context.keys.root)).kvs] == [record("b", 2)]


async def test_writing_again_keeps_to_its_rate(monkeypatch):
    monkeypatch.setattr(renewal, "BYTES_PER_SECOND", 10 * renewal.MIN_WRITE_BYTES)
    async with silent_worker() as (gateway, client):
        await asyncio.gather(*(client.post("/v1/completions", json=STREAMED, headers=RESUME) for _ in range(6)))
        gateway.renewal.mark_all_lost()
        started_at = time.monotonic()
        await gateway.renewal.renew_due(0.0)
        assert time.monotonic() - started_at > 0.45
