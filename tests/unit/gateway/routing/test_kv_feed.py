"""KV events, from an engine's messages through the daemon's feed into a gateway's prefix index."""

import random
import time

import msgspec
import pytest

from infctl.domain.routing.cache.prefix import BLOCK, block_hashes, namespace
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.metrics import KV_UPDATES
from infctl_daemon.gateway.routing.kv_feed import START
from infctl_daemon.node.launch import kv_feed
from tests.support.clusters.in_process import in_process

IDS = list(range(1000, 1512))
RECORD = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="http://127.0.0.1:1", model="m", revision="r",
    tokenizer="", tokenizer_digest="t", context_length=4096, vocab_size=4096, max_running=8, max_queued=8, replicas=2,
)  # fmt: skip


def pages(ids, start, size=1):
    return [hash(tuple(ids[:end])) for end in range(start + size, len(ids) + 1, size)]


def stored(ids, start=0, size=1, **overrides):
    parent = hash(tuple(ids[:start])) if start else None
    fields = {"block_hashes": pages(ids, start, size), "parent_block_hash": parent, "token_ids": ids[start:]}
    return {"type": "BlockStored", **fields, "block_size": size, "lora_id": None, "medium": "GPU", **overrides}


def removed(ids, start=0, size=1, medium="GPU"):
    return {"type": "BlockRemoved", "block_hashes": pages(ids, start, size), "medium": medium}


class Link:
    def __init__(self, gateway):
        self.gateway = gateway
        self.feed = kv_feed.KvFeed("a-1", 2)
        self.cursor = START
        self.sequence = [0, 0]
        gateway.table.put_endpoint(RECORD)

    def publish(self, *events, replica=0, age=0.0):
        payload = msgspec.msgpack.encode([time.time() - age, events, replica])
        self.feed.receive(replica, self.sequence[replica], payload)
        self.sequence[replica] += 1

    def apply(self, reply, launch="a-1"):
        self.cursor = self.gateway.kv_feeds.apply(launch, self.cursor, reply, self.gateway.context.now())

    def cache(self, replica=0):
        return self.gateway.table.prefixes["a-1"][replica].cache

    async def cached(self, ids=IDS, space=0, replica=0):
        self.apply(await self.feed.read(*self.cursor, wait=False))
        return self.cache(replica).match(block_hashes(ids), space) * BLOCK

    def counted(self, outcome):
        return self.gateway.context.metrics.rows(KV_UPDATES)[(outcome,)]


@pytest.fixture
async def link():
    async with in_process() as gateway:
        link = Link(gateway)
        await link.cached()
        yield link


@pytest.mark.parametrize("size", [1, 16, 48, 256])
async def test_index_follows_branches_and_evictions(link, size):
    rng = random.Random(size)
    cached_pages = set()
    prompts = [[]]
    for _ in range(40):
        base = rng.choice(prompts)
        ids = base[: rng.randint(0, len(base))] + rng.choices(range(9999), k=300)
        ids = ids[: len(ids) // size * size]
        cached_tokens = sum(page in cached_pages for page in pages(ids, 0, size)) * size
        link.publish(stored(ids, cached_tokens, size))
        cached_pages.update(pages(ids, 0, size))
        prompts.append(ids)
        if rng.random() < 0.5:  # the newest prompt is a leaf
            cut = rng.randrange(cached_tokens, len(ids) + 1, size)
            link.publish(removed(ids, cut, size))
            cached_pages.difference_update(pages(ids, cut, size))
    for ids in prompts:
        tokens = sum(page in cached_pages for page in pages(ids, 0, size)) * size
        assert tokens // BLOCK * BLOCK <= await link.cached(ids) < tokens + size  # a block may end inside a page
    link.publish({"type": "BlockRemoved", "block_hashes": list(cached_pages), "medium": "GPU"})
    await link.cached()
    assert (len(link.cache()), link.feed._replicas[0].cache.tokens, link.counted("snapshot")) == (0, 0, 1)


async def test_blocks_belong_to_a_replica_an_adapter_and_a_salt(link):
    link.publish(stored(IDS, cache_salt="s", lora_name="x"), replica=1)
    assert await link.cached(space=namespace("x", "s"), replica=1) == 512
    assert await link.cached(space=namespace("x", "s")) == 0
    assert [await link.cached(space=other, replica=1) for other in (0, namespace("x"), namespace("", "s"))] == [0] * 3


async def test_a_block_counts_while_any_tier_of_the_host_has_it(link):
    link.publish(stored(IDS), stored(IDS, medium="CPU_PINNED"), stored(IDS, medium="EXTERNAL"), removed(IDS))
    assert await link.cached() == 512
    link.publish(removed(IDS, medium="CPU_PINNED"))
    assert await link.cached() == 0


async def test_the_token_pairs_of_eagle_are_understood(link):
    link.publish(stored(IDS) | {"token_ids": [(token, token + 1) for token in IDS]})
    assert await link.cached() == 512


async def test_a_flush_also_clears_the_history(link):
    link.cache().add(block_hashes(IDS), 0, link.gateway.context.now())
    link.publish({"type": "AllBlocksCleared"})
    assert await link.cached() == 0


async def test_a_late_removal_spares_a_prompt_that_was_sent_after_it(link):
    link.publish(stored(IDS), removed(IDS), age=60.0)
    link.cache().add(block_hashes(IDS), 0, link.gateway.context.now() - 30.0)
    assert await link.cached() == 512
    link.publish(stored(IDS), removed(IDS))
    assert await link.cached() == 0


@pytest.mark.parametrize("fault", ["gap", "garbage", "mismatch"])
async def test_after_a_missed_event_only_history_and_new_prompts_count(link, fault):
    sent = IDS[::-1]
    new = IDS[1:]
    link.cache().add(block_hashes(sent), 0, 0.0)
    link.publish(stored(IDS[:256]))
    assert await link.cached() == 256
    if fault == "gap":
        link.sequence[0] += 1
    else:
        link.publish("garbage" if fault == "garbage" else stored(IDS) | {"block_size": 7})
    link.publish(stored(IDS, 256), stored(new))
    assert [await link.cached(ids) for ids in (IDS, sent, new)] == [0, 512, 448]
    assert link.counted("snapshot") == 2


async def test_a_gap_between_daemon_and_gateway_forces_a_snapshot(link):
    link.publish(stored(IDS), removed(IDS, 256), removed(IDS[:256], 128))
    reply = await link.feed.read(*link.cursor)
    del reply.changes[1]
    link.apply(reply)
    assert (link.counted("gap"), len(link.cache())) == (1, 0)
    assert await link.cached() == 128


async def test_a_gateway_that_falls_far_behind_gets_a_snapshot(link):
    link.publish(*[stored(IDS[:64]), removed(IDS[:64])] * (kv_feed.MAX_CHANGES // 2), stored(IDS))
    assert (await link.cached(), link.counted("snapshot")) == (512, 2)


async def test_a_late_reply_of_an_old_launch_is_rejected_and_counted(link):
    link.publish(stored(IDS))
    late = await link.feed.read(*START)
    link.gateway.table.put_endpoint(msgspec.structs.replace(RECORD, launch="a-2", generation=2))
    link.apply(late)
    link.apply(late, "a-2")
    assert link.counted("old-launch") == 2
    assert {launch: len(replicas[0].cache) for launch, replicas in link.gateway.table.prefixes.items()} == {"a-2": 0}
