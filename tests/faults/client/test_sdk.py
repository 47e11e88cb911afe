"""The SDK delivers one complete response from a real gateway, however often the connection is cut."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from infctl.sdk import AsyncClient, Chunk, Client
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.proxy import Proxy, proxy_to

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

LIMITS = {"model": "tiny", "temperature": 0, "ignore_eos": True}
ASKED: dict[str, dict[str, Any]] = {
    "completion": {**LIMITS, "prompt": ["The worker", "streams"], "max_tokens": 60},
    "chat": {**LIMITS, "messages": [{"role": "user", "content": "Stream"}], "max_tokens": 60},
    "generate": {"text": "The worker", "sampling_params": {"temperature": 0, "ignore_eos": True, "max_new_tokens": 60}},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "gateway.yaml").write_text("limits: {detachGraceSeconds: 100}\n")
    gateway = [str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml")]
    async with running(folder, tp=1, sim=("--sim-decode-seconds", "0.02"), gateway=gateway) as made:
        yield made


def read(url: str, kind: str) -> list[Chunk]:
    with Client(url) as client:
        return list(getattr(client, kind)(**ASKED[kind]))


async def read_async(url: str, kind: str) -> list[Chunk]:
    async with AsyncClient(url) as client:
        return [chunk async for chunk in getattr(client, kind)(**ASKED[kind])]


def joined(chunks: list[Chunk]) -> dict[int, tuple[list[int], str, int]]:
    """Of each answer: its tokens, its text, how often it ended."""
    out: dict[int, tuple[list[int], str, int]] = {}
    for chunk in chunks:
        ids, text, ends = out.get(chunk.index, ([], "", 0))
        out[chunk.index] = ([*ids, *chunk.token_ids], text + chunk.text, ends + (chunk.finish_reason is not None))
    return out


async def test_a_line_that_breaks_again_and_again_leaves_no_gap_and_no_repeat(cluster: Cluster) -> None:
    """While it does, the worker of some of the streams dies."""
    whole = {kind: joined(await read_async(cluster.url, kind)) for kind in ASKED}
    assert all(len(ids) == 60 and ends == 1 for answers in whole.values() for ids, _, ends in answers.values())
    async with proxy_to(cluster.url.removeprefix("http://")) as line:
        line.fray(6000)
        url = f"http://{line.endpoint}"
        tasks = [asyncio.create_task(read_async(url, kind)) for kind in ASKED]
        tasks += [asyncio.create_task(asyncio.to_thread(read, url, kind)) for kind in ASKED]
        await asyncio.sleep(0.5)
        (await cluster.tree("a"))[0].kill()
        for kind, chunks in zip([*ASKED] * 2, await asyncio.gather(*tasks), strict=True):
            assert joined(chunks) == whole[kind], kind
        assert line.connections > 2 * len(tasks)


async def test_who_comes_back_after_the_end_gets_the_rest_of_every_answer(cluster: Cluster) -> None:
    whole = joined(await read_async(cluster.url, "completion"))
    async with proxy_to(cluster.url.removeprefix("http://")) as line:
        async with AsyncClient(f"http://{line.endpoint}") as client:
            chunks = []
            stream = client.completion(**ASKED["completion"])
            async for chunk in stream:
                chunks.append(chunk)
                if len(chunks) == 20:
                    line.cut()
                    mending = asyncio.create_task(_mend(cluster, line, stream.id))
        await mending
    assert joined(chunks) == whole


async def _mend(cluster: Cluster, line: Proxy, stream: str) -> None:
    for answer in ("00", "01"):
        await until(lambda a=answer: _is(cluster, stream + a, "COMPLETED"), 10, "it ends without its reader")
    await line.heal()


async def test_who_leaves_early_leaves_nothing_running(cluster: Cluster) -> None:
    long = {**ASKED["completion"], "max_tokens": 5000}
    async with AsyncClient(cluster.url) as client:
        async with client.completion(**long) as stream:
            async for _ in stream:
                break
        await until(lambda: _is(cluster, f"{stream.id}00", "CANCELLED"), 20, "it is cancelled, not left to its grace")


async def _is(cluster: Cluster, stream: str, state: str) -> bool:
    record = await cluster.stream(stream)
    return record is not None and record.state == state
