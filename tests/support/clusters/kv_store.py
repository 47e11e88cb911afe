"""Helpers for clusters whose pool has a shared KV store."""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp

from infctl.store.records.cluster import Secret
from infctl.store.records.kv_store import folder_of
from infctl_engine.kv_blocks import NO_PARENT
from infctl_engine.kv_setup import PAGE_TOKENS
from infctl_engine.kv_sweep import Order, sweep
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster

PAGES = 8
STORED = PAGES * PAGE_TOKENS


def pool_with_store(path: Path, **more: object) -> dict[str, object]:
    """Return the pool's keys, with a deadline that a busy machine keeps."""
    return {"kvStore": {"path": str(path), "timeoutSeconds": 60, **more}}


def prompt_of(seed: object, tokens: int = STORED + 10) -> list[int]:
    return random.Random(str(seed)).choices(range(20, 250), k=tokens)


def blocks_in(path: Path) -> set[Path]:
    folders = os.walk(folder_of(str(path), "default", "tiny") / "blocks")
    return {Path(folder, name) for folder, _, names in folders for name in names}


async def published(cluster: Cluster, path: Path, group: str, prompt: list[int]) -> tuple[Seen, list[Path]]:
    """Run a new prompt on a group of one rank; return the response, and the prompt's blocks in order."""
    before = blocks_in(path)
    seen = await watch(cluster.url, body(prompt, 16), group=group)
    assert len(seen.ids) == 16 and seen.cached < PAGE_TOKENS, seen
    await until(lambda: len(blocks_in(path) - before) == PAGES, 60, "the prompt is published")
    by_parent = {block.name.split(".")[-2]: block for block in blocks_in(path) - before}
    chain = [by_parent[NO_PARENT]]
    while len(chain) < PAGES:
        chain.append(by_parent[chain[-1].parent.name])
    return seen, chain


async def to_engine(
    cluster: Cluster, group: str, route: str, request: object = None, method: str = "POST"
) -> aiohttp.ClientResponse:
    endpoint = await cluster.endpoint(group)
    secret = await cluster.read_record(cluster.keys.secret(group), Secret)
    assert endpoint is not None and isinstance(secret, Secret)
    key = secret.admin_key if route == "/flush_cache" else secret.api_key
    async with aiohttp.ClientSession(headers={"authorization": f"Bearer {key}"}) as http:
        response = await http.request(method, endpoint.url + route, json=request)
        await response.read()
        return response


async def flush(cluster: Cluster, group: str) -> None:
    """Empty the engine's own caches, which leaves it the shared store."""

    async def flushed() -> bool:
        return (await to_engine(cluster, group, "/flush_cache")).ok

    await until(flushed, 60, f"group {group} is idle and flushed", every=0.2)


def flip_a_byte(block: Path) -> None:
    data = bytearray(block.read_bytes())
    data[-60] ^= 0x40  # in the KV, just before the seal
    block.write_bytes(data)


def truncate(block: Path) -> None:
    os.truncate(block, block.stat().st_size // 2)


async def damaged_blocks_are_misses(
    cluster: Cluster, path: Path, writer: str, reader: str, forget: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Check that `reader` loads a prompt up to its damaged block, answers as `writer` did, and repairs the store."""
    for damage, intact in ((None, PAGES), (flip_a_byte, 5), (truncate, 6)):
        prompt = prompt_of(intact)
        right, chain = await published(cluster, path, writer, prompt)
        count = len(blocks_in(path))
        if damage:
            damage(chain[intact])
        if forget:
            await forget()
        seen = await watch(cluster.url, body(prompt, 16), group=reader)
        assert (seen.ids, seen.cached) == (right.ids, intact * PAGE_TOKENS), damage
        assert not damage or not chain[intact].exists()
        await until(lambda count=count: len(blocks_in(path)) == count, 60, "the block is written again")


async def check_running_prompt_is_evicted_last(cluster: Cluster, path: Path, group: str) -> None:
    """The streams hit the engine's own cache, so they never read their blocks, which are the older ones."""
    prompt = prompt_of("running")
    _, running_blocks = await published(cluster, path, group, prompt)
    _, finished_blocks = await published(cluster, path, group, prompt_of("finished"))
    newest_use = max(time.time(), *(block.stat().st_mtime for block in blocks_in(path)))
    async with asyncio.timeout(120):
        while running_blocks[-1].stat().st_mtime <= newest_use:
            await watch(cluster.url, body(prompt, 48), group=group)
    room = (PAGES + 3) * running_blocks[0].stat().st_size
    sweep(Order(str(folder_of(str(path), "default", "tiny")), size=room, clean=True))
    assert blocks_in(path) & {*running_blocks, *finished_blocks} == set(running_blocks)
