"""What a gateway does as etcd fills, and whose history it may discard."""

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.errors import StoreDenied
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal import space
from infctl_daemon.gateway.journal.space import SpaceGuard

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
async def test_only_an_etcd_that_is_known_to_be_ours_is_compacted(
    monkeypatch, kind, other_key, setting, size, compacted
):
    monkeypatch.setattr(space, "HISTORY", 0.0)
    store = kind()
    await store.put(other_key, b"{}")
    await store.put(KEYS.prompt("r1"), b"x" * size)
    await SpaceGuard(store, KEYS, 1000, setting).check()
    assert bool(store.compact_revision) == compacted


async def test_the_guard_follows_the_size_both_ways():
    store = MemoryStore()
    guard = SpaceGuard(store, KEYS, 1000, "never")
    seen = []
    for size in (100, 650, 850, 100):
        await store.put(KEYS.prompt("r1"), b"x" * size)
        await guard.check()
        seen.append((guard.full, guard.critical))
    assert seen == [(False, False), (True, False), (True, True), (False, False)]
