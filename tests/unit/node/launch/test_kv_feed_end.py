"""A feed may hold hundreds of megabytes, which must not wait for the garbage collector."""

import asyncio
import time

import msgspec

from infctl_daemon.node.launch.kv_feed import KvFeed
from infctl_daemon.runtime import log
from infctl_daemon.runtime.tasks import cancel_and_wait


async def test_blocks_are_dropped_when_the_launch_ends(tmp_path_factory):
    feed = KvFeed("a-1", 1)
    listener = asyncio.create_task(feed.listen([tmp_path_factory.mktemp("kv") / "s"], log.get("test")))
    await asyncio.sleep(0)
    stored = {"type": "BlockStored", "block_hashes": [1], "token_ids": list(range(1024)), "block_size": 1024}
    feed.receive(0, 0, msgspec.msgpack.encode([time.time(), [stored]]))
    assert (await feed.read("", 0)).snapshot[0].blocks

    await cancel_and_wait(listener)
    assert not (await feed.read("", 0)).snapshot[0].blocks
