"""If the response to a write is lost, the error says that it may have been applied and how to check."""

from collections.abc import Awaitable, Callable
from unittest.mock import AsyncMock

import pytest

from infctl.client.ops.apply import apply_specs
from infctl.client.ops.delete import DeleteTarget, delete, read_object
from infctl.client.ops.intents import set_cordon, write_intent
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.domain.errors import StoreDenied, StoreFull, StoreUnavailable
from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeSpec, PoolSpec
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()


async def _drain(store: MemoryStore, _: DeleteTarget) -> None:
    await write_intent(store, KEYS, IntentKind.DRAIN, "node/n1", parameters={})


async def _cordon(store: MemoryStore, _: DeleteTarget) -> None:
    await set_cordon(store, KEYS, "n1", cordoned=True)


async def _apply(store: MemoryStore, _: DeleteTarget) -> None:
    await anext(apply_specs(store, KEYS, [PoolSpec(name="p", model="other")]))


async def _delete(store: MemoryStore, pool: DeleteTarget) -> None:
    await delete(store, KEYS, pool, reason="")


@pytest.mark.parametrize(
    ("write", "message", "hint"),
    [
        (_drain, "the drain of node/n1 may have started", "infctl describe node/n1"),
        (_cordon, "node/n1 may have been cordoned", "infctl describe node/n1"),
        (_delete, "pool/p may have been deleted", "infctl get pool/p"),
    ],
)
async def test_lost_response_reports_a_possible_write(
    write: Callable[[MemoryStore, DeleteTarget], Awaitable[None]], message: str, hint: str
) -> None:
    store = MemoryStore()
    await store.put(KEYS.node_spec("n1"), encode(NodeSpec()))
    await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    pool = await read_object(store, KEYS, "pool/p")
    before = store.revision
    store.unclear_writes = 1
    with pytest.raises(StoreUnavailable, match=message) as caught:
        await write(store, pool)
    assert caught.value.hint == hint
    assert store.revision > before


@pytest.mark.parametrize("write", [_apply, _delete])
async def test_lost_response_keeps_the_audit_event(write) -> None:
    store = MemoryStore()
    await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    pool = await read_object(store, KEYS, "pool/p")
    store.unclear_writes = 1
    with pytest.raises(StoreUnavailable, match="may have been"):
        await write(store, pool)
    assert len((await store.range(KEYS.events)).kvs) == 1


async def test_delete_works_in_a_full_store() -> None:
    store = MemoryStore()
    await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    store.grant = AsyncMock(side_effect=StoreFull("database space exceeded"))
    await _delete(store, await read_object(store, KEYS, "pool/p"))
    assert await store.get(KEYS.pool_spec("p")) is None


def test_denied_write_is_not_uncertain() -> None:
    with pytest.raises(StoreDenied, match=r"^no$"), uncertain_write("it may be so", "look"):
        raise StoreDenied("no")
