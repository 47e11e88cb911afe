"""Shared blocks: deletion, races, lost writes and expiry."""

import time

import pytest

from infctl.ports.store import Delete
from infctl.store.codec import BadRecord
from infctl.store.keys import Keys
from infctl.store.records.streams import PromptRecord
from infctl_daemon.gateway.journal.split_record import split
from tests.support.store.memory_store import MemoryStore
from tests.support.store.storage import make_blocks

KEYS = Keys()


def make_prompt(tokens):
    return PromptRecord(stream="r", surface="chat", created=1, ids=list(range(tokens)), asked={"ebnf": "x" * 9000})


async def put(blocks, tokens, principal="amy"):
    content = split(make_prompt(tokens), principal)
    return await blocks.put(KEYS.prompt(str(tokens)), PromptRecord, content, 900, started=False)


async def list_blocks(store):
    return [kv for kv in (await store.range("/")).kvs if "/data/" in kv.key]


@pytest.fixture
async def blocks():
    return make_blocks(MemoryStore())


@pytest.mark.parametrize(("first", "last"), [(130_000, 300_000), (300_000, 117_000)])
async def test_blocks_leave_with_their_last_record(blocks, first, last):
    values = {tokens: await put(blocks, tokens) for tokens in (first, last)}
    await blocks.release(KEYS.prompt(str(first)), values[first])
    assert await blocks.load(PromptRecord, values[last]) == make_prompt(last)
    await blocks.release(KEYS.prompt(str(last)), values[last])
    assert (await blocks.store.range("/")).kvs == ()
    assert blocks.budget.count_live("amy") == 0


async def test_principals_share_no_blocks(blocks):
    await put(blocks, 10_000)
    count = len(await list_blocks(blocks.store))
    await put(blocks, 10_000, "bob")
    assert len(await list_blocks(blocks.store)) == 2 * count


@pytest.mark.parametrize("overtaken", ["write", "delete"])
async def test_deletion_races_with_next_turn(blocks, monkeypatch, overtaken):
    values = [await put(blocks, 10_000)]
    txn = blocks.store.txn

    async def write():
        values.append(await put(blocks, 12_000))

    steps = {"write": write, "delete": lambda: blocks.release(KEYS.prompt("10000"), values[0])}

    async def overtake(compares, ops):
        if compares and steps:
            await steps.popitem()[1]()
        return await txn(compares, ops)

    monkeypatch.setattr(blocks.store, "txn", overtake)
    await steps.pop(overtaken)()
    assert await blocks.load(PromptRecord, values[1]) == make_prompt(12_000)


async def test_damage_is_detected_and_loss_repaired(blocks):
    value = await put(blocks, 10_000)
    for block in await list_blocks(blocks.store):
        await blocks.store.put(block.key, block.value[::-1])
        with pytest.raises(BadRecord, match="lost"):
            await blocks.load(PromptRecord, value)
    await blocks.store.txn([], [Delete("/", prefix=True)])
    with pytest.raises(BadRecord, match="lost"):
        await blocks.load(PromptRecord, value)
    assert await blocks.load(PromptRecord, await put(blocks, 11_000)) == make_prompt(11_000)


async def test_renewed_blocks_outlive_their_first_lease(blocks, monkeypatch):
    value = await put(blocks, 10_000)
    leases = {block.lease for block in await list_blocks(blocks.store)}
    await blocks.store.put(KEYS.prompt("10000"), value)
    later = time.time() + 500
    monkeypatch.setattr(time, "time", lambda: later)
    await blocks.renew(await blocks.store.get(KEYS.prompt("10000")), 900)
    for lease in leases:
        blocks.store.expire(lease)
    assert await blocks.load(PromptRecord, value) == make_prompt(10_000)
