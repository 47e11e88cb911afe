"""A drill's endpoint watch: cancelling a wait, and a network cut that removes no endpoint."""

import asyncio

import pytest

from infctl.client.drill import injector
from infctl.client.drill.endpoints import EndpointWatcher
from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.keys import Keys
from tests.cli.conftest import K, cluster
from tests.support.store.memory_store import MemoryStore


async def test_cancel_wins_over_a_simultaneous_change() -> None:
    """Else whoever watches a drill goes on after its end, until the drill's time is over."""
    keys = Keys("default")
    store = MemoryStore()
    watcher = EndpointWatcher(store, keys)
    await watcher.start()
    waiting = asyncio.create_task(watcher.change(60.0))
    await asyncio.sleep(0)
    watcher._changed.set()
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(waiting, 20.0)
    await watcher.stop()


async def test_cut_needs_an_expired_endpoint_as_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(injector, "LEASE_SLACK_S", 0.1)
    keys = K
    store = MemoryStore()
    await store.put(keys.endpoint("a"), encode(cluster()[K.endpoint("a")]))
    watcher = EndpointWatcher(store, keys)
    await watcher.start()
    assert await injector._wait_for_expiry(frozenset({"a"}), watcher, 0.1) == ""
    monkeypatch.setattr(injector, "LEASE_SLACK_S", 60.0)
    waiting = asyncio.create_task(injector._wait_for_expiry(frozenset({"a"}), watcher, 0.1))
    await asyncio.sleep(0)
    await store.txn([], [Delete(keys.endpoint("a"))])
    assert "1 endpoint gone after" in await asyncio.wait_for(waiting, 60.0)
    await watcher.stop()
