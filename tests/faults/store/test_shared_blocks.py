"""Agents' prompts and conversations on real stores: stored once, read back, and deleted."""

import asyncio
import random

import pytest

from infctl.store.records.streams import PromptRecord, ResponseRecord
from infctl_daemon.gateway.journal.split_record import split
from tests.support.store.etcd import BINARIES, live_etcd, store_on
from tests.support.store.storage import make_blocks
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.long, pytest.mark.timeout(600)]
STEPS = [120_000, *[870] * 19]  # new tokens, of four bytes each


@pytest.fixture(params=["etcd", "valkey"])
async def store(request, tmp_path):
    if request.param == "etcd":
        async with live_etcd(BINARIES[0], tmp_path) as etcd, store_on(*etcd.endpoints) as store:
            yield store
    else:
        async with running_valkey(tmp_path / "valkey") as valkey:
            store = valkey.connect()
            yield store
            await store.close()


@pytest.mark.parametrize("sessions", [1, 50])
async def test_sessions_store_at_most_twice_their_content(store, sessions):
    blocks = make_blocks(store)
    values = {}
    for session in range(sessions):
        rng = random.Random(session)
        prompt = PromptRecord(stream="r", surface="chat", created=1, ids=[])
        response = ResponseRecord(principal="amy", input=[], response={"output": [{"text": "ok"}]})
        for step, tokens in enumerate(STEPS):
            prompt.ids.extend(rng.choices(range(150_000), k=tokens))
            response.input.append({"content": rng.randbytes(2 * tokens).hex()})
            for make_key, record in ((blocks.keys.prompt, prompt), (blocks.keys.response, response)):
                key = make_key(f"r{session}-{step}")
                values[key] = await blocks.put(key, type(record), split(record, "amy"), 900, started=False)
                if step == len(STEPS) - 1:
                    assert await blocks.load(type(record), values[key]) == record

    prefix = blocks.keys.response("")
    stored = values | {kv.key: kv.value for kv in (await store.range(prefix, timeout=120)).kvs}
    distinct = 2 * sessions * 4 * sum(STEPS)
    assert sum(len(key) + len(value) for key, value in stored.items()) <= 2 * distinct
    if sessions == 1:
        await asyncio.gather(*map(blocks.release, values, values.values(), strict=True))
        assert (await store.range(prefix)).kvs == ()
