"""A removed replica leaves no status behind, and its successor's status is safe."""

import asyncio

from infctl_daemon.node.cluster.status import StatusWriter
from tests.support.store.memory_store import MemoryStore


async def test_delete_replaces_write_unless_name_is_reused() -> None:
    store = MemoryStore()
    writer = StatusWriter(store)
    await store.put("gone/status", b"stopping")
    await store.put("reused/spec", b"")
    await store.put("reused/status", b"the new owner's")
    for group in ("gone", "reused", "again"):
        writer.set(f"{group}/status", b"idle")
        writer.delete(f"{group}/status", unless=f"{group}/spec")
    writer.set("again/status", b"idle")
    task = asyncio.create_task(writer.run())
    try:
        await writer.flush(60)
    finally:
        task.cancel()
    kvs = [await store.get(f"{group}/status") for group in ("gone", "reused", "again")]
    assert [kv and kv.value for kv in kvs] == [None, b"the new owner's", b"idle"]
