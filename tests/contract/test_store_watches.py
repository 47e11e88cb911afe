"""The contract of watches and of outages, on every implementation of the store port."""

import asyncio
import time

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.ports.store import (
    Alive,
    Delete,
    Events,
    Interrupted,
    Put,
    Relist,
)
from tests.contract.conftest import Backend
from tests.support.clients.stream_client import PATIENCE
from tests.support.store.etcd import Reader, within

pytestmark = pytest.mark.timeout(240)


async def test_watch_delivers_once_and_in_order(backend: Backend) -> None:
    key_a = backend.key("a")
    key_b = backend.key("b")
    await backend.store.put(key_a, b"before")
    start = await backend.store.put(key_a, b"1")
    reader = Reader(backend.store.watch(backend.prefix, start_revision=start))
    await reader.until_keys(key_a)
    lease = await backend.grant(30)
    await backend.store.put(backend.prefix[:-1] + "0other", b"not ours")
    txn_revision = (await backend.store.txn((), (Put(key_b, b"2", lease=lease.id), Delete(key_a)))).revision
    await reader.until_keys(key_b, key_a)
    received = [
        (event.key, event.value, event.mod_revision, event.create_revision, event.lease) for event in reader.events
    ]
    assert received == [
        (key_a, b"1", start, start - 1, 0),
        (key_b, b"2", txn_revision, txn_revision, lease.id),
        (key_a, None, txn_revision, 0, 0),
    ]
    assert [i.revision for i in reader.items if isinstance(i, Events)] == [start, txn_revision]
    await reader.close()


async def test_a_watch_from_zero_starts_now(backend: Backend) -> None:
    await backend.store.put(backend.key("old"), b"")
    reader = Reader(backend.store.watch(backend.prefix, start_revision=0))
    await reader.until_alive()
    await backend.store.put(backend.key("new"), b"")
    await reader.until_keys(backend.key("new"))
    assert len(reader.events) == 1
    await reader.close()


async def test_a_watch_may_start_in_the_future(backend: Backend) -> None:
    now = await backend.store.put(backend.key("k"), b"0")
    reader = Reader(backend.store.watch(backend.prefix, start_revision=now + 3))
    await asyncio.sleep(0.3)
    for value in (b"1", b"2", b"3", b"4"):
        await backend.store.put(backend.key("k"), value)
    await reader.until(lambda reader: len(reader.events) >= 2)
    assert [event.value for event in reader.events] == [b"3", b"4"]
    await reader.close()


@pytest.mark.parametrize("behind", [0, 3])
async def test_compacted_watch_relists_once(backend: Backend, behind: int) -> None:
    deleted_key = backend.key("gone")
    live_key = backend.key("kept")
    await backend.store.put(deleted_key, b"1")
    await backend.store.put(live_key, b"1")
    for n in range(4):
        await backend.store.put(live_key, str(n).encode())
    compacted = (await backend.store.txn((), (Delete(deleted_key),))).revision
    await backend.store.put(live_key, b"last")
    await backend.store.compact(compacted)
    # a watch that starts at the compaction revision itself would miss the delete on old servers
    reader = Reader(backend.store.watch(backend.prefix, start_revision=compacted - behind))
    await reader.until(lambda reader: reader.relists)
    await backend.store.put(live_key, b"after")
    await reader.until_keys(live_key)
    assert len(reader.relists) == 1
    assert [(kv.key, kv.value) for kv in reader.relists[0].kvs] == [(live_key, b"last")]
    assert [event.value for event in reader.events] == [b"after"]
    assert reader.events[0].mod_revision == reader.relists[0].revision + 1
    await reader.close()


async def test_a_watch_after_the_compaction_needs_no_relist(backend: Backend) -> None:
    key = backend.key("k")
    await backend.store.put(key, b"1")
    last = await backend.store.put(key, b"2")
    await backend.store.compact(last)
    await backend.store.put(key, b"3")
    reader = Reader(backend.store.watch(backend.prefix, start_revision=last + 1))
    await reader.until_keys(key)
    assert not reader.relists and reader.events[0].value == b"3"
    await reader.close()


async def test_idle_watch_yields_alive(backend: Backend) -> None:
    revision = await backend.store.put(backend.key("k"), b"")
    reader = Reader(backend.store.watch(backend.prefix, start_revision=revision + 1))
    await reader.until(lambda reader: reader.count(Alive) >= 2, 8)
    assert all(isinstance(item, Alive) and item.revision >= revision for item in reader.items)
    await reader.close()


async def test_cancelled_read_loses_no_event(backend: Backend) -> None:
    start = await backend.store.put(backend.key("0"), b"")
    watch = backend.store.watch(backend.prefix, start_revision=start)
    received: list[str] = []
    for n in range(1, 12):
        try:
            async with asyncio.timeout(0.02):
                while True:
                    item = await anext(watch)
                    received += [event.key for event in item.events] if isinstance(item, Events) else []
        except TimeoutError:
            await backend.store.put(backend.key(str(n)), b"")
    async with asyncio.timeout(45):
        while len(received) < 12:
            item = await anext(watch)
            received += [event.key for event in item.events] if isinstance(item, Events) else []
    assert received == [backend.key(str(n)) for n in range(12)]
    await watch.aclose()


async def test_closing_a_watch_ends_its_reader(backend: Backend) -> None:
    reader = Reader(backend.store.watch(backend.prefix, start_revision=0))
    await reader.until_alive()
    await reader.close()
    with pytest.raises(StopAsyncIteration):
        await anext(reader.watch)


async def test_closing_the_store_ends_its_watches_and_refuses_calls(backend: Backend) -> None:
    reader = Reader(backend.store.watch(backend.prefix, start_revision=0))
    await reader.until_alive()
    await within(5, backend.store.close())
    await reader.close()
    with pytest.raises(StoreUnavailable):
        await backend.store.get("k")
    await backend.store.close()


async def test_outage_times_out_calls_and_interrupts_watches(backend: Backend) -> None:
    key = backend.key("k")
    lease = await backend.grant(60)
    start = await backend.store.put(key, b"before", lease=lease.id)
    reader = Reader(backend.store.watch(backend.prefix, start_revision=start))
    await reader.until_keys(key)
    backend.cut()
    try:
        for timeout, call in (
            (0.5, backend.store.get(key, timeout=0.5)),
            (0.5, backend.store.put(key, b"?", timeout=0.5)),
            (0.5, backend.store.txn((), (), timeout=0.5)),
            (1.0, backend.store.keep_alive(lease.id, timeout=1.0)),
        ):
            started = time.monotonic()
            with pytest.raises(StoreUnavailable):
                await call
            assert time.monotonic() - started < timeout + 10.0
        await reader.until_interrupted(6)
        await asyncio.sleep(0.5)
    finally:
        backend.heal()
    healed_revision = await within(5, backend.store.put(key, b"after", lease=lease.id))
    # what was sent into the cut may be applied late, before or behind it
    await reader.until(lambda reader: healed_revision in [event.mod_revision for event in reader.events])
    assert [event.value for event in reader.events if event.value != b"?"] == [b"before", b"after"]
    assert (reader.count(Interrupted), reader.count(Relist)) == (1, 0)
    assert await backend.store.keep_alive(lease.id, timeout=PATIENCE) > 0
    await reader.close()
