"""What a gateway does as etcd fills, and whose history it may discard."""

import time

import pytest

from infctl.domain.errors import StoreDenied
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal import compaction
from infctl_daemon.gateway.journal.compaction import Compactor
from tests.support.store.memory_store import MemoryStore
from tests.support.store.storage import make_budget

KEYS = Keys()


class WithRoles(MemoryStore):
    async def holds_only(self, prefix, *, timeout=5.0):
        raise StoreDenied("etcd denied access")


@pytest.mark.parametrize(
    ("kind", "other_key", "setting", "size", "compacted"),
    [
        (MemoryStore, Keys("another").policy, "auto", 400, True),
        (MemoryStore, Keys("another").policy, "auto", 10, False),
        (MemoryStore, "/registry/pods/a", "auto", 900, False),
        (MemoryStore, "/registry/pods/a", "always", 400, True),
        (MemoryStore, KEYS.policy, "never", 900, False),
        (WithRoles, KEYS.policy, "auto", 900, False),
        (WithRoles, KEYS.dedicated, "auto", 400, True),
    ],
)
async def test_only_a_dedicated_etcd_is_compacted(monkeypatch, kind, other_key, setting, size, compacted):
    monkeypatch.setattr(compaction, "HISTORY_SECONDS", 0.0)
    store = kind()
    await store.put(other_key, b"{}")
    await store.put(KEYS.prompt("r1"), b"x" * size)
    await make_budget(store, 1000, Compactor(store, KEYS, setting)).check()
    assert bool(store.compact_revision) == compacted


async def test_total_follows_the_size_both_ways():
    store = MemoryStore()
    budget = make_budget(store, 1000)
    room = []
    for size in (100, 650, 850, 100):
        await store.put(KEYS.prompt("r1"), b"x" * size)
        await budget.check()
        room.append((budget.has_room("amy"), budget.has_room("amy", started=True)))
    assert room == [(True, True), (False, True), (False, False), (True, True)]


async def test_deleted_bytes_count_until_compaction(monkeypatch):
    store = MemoryStore()
    writer, deleter = (
        make_budget(store, compactor=Compactor(store, KEYS, "always"), max_bytes_per_key=1000) for _ in range(2)
    )
    now = time.time()
    writer.charge("amy", 900, now + 3600)
    deleter.refund("amy", 900, now + 3600)
    for seconds, has_room in ((0, False), (110, True)):
        monkeypatch.setattr(time, "time", lambda seconds=seconds: now + seconds)
        await deleter.check()
        await writer.check()
        assert writer.has_room("amy", 500) == has_room
        assert writer.has_room("bob", 500)


def test_reservations_count_against_a_keys_share():
    budget = make_budget(None, max_bytes_per_key=1000)
    budget.reserve("alice", 600)
    assert not budget.has_room("alice", 600)
    assert budget.has_room("bob", 600)
    budget.reserve("alice", -600)
    assert budget.has_room("alice", 600)
