"""The SDK delivers one complete response from a real gateway, however often the connection is cut."""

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
REQUESTS: dict[str, dict[str, Any]] = {
    "completion": {**LIMITS, "prompt": ["The worker", "streams"], "max_tokens": 60},
    "chat": {**LIMITS, "messages": [{"role": "user", "content": "Stream"}], "max_tokens": 60},
    "generate": {"text": "The worker", "sampling_params": {"temperature": 0, "ignore_eos": True, "max_new_tokens": 60}},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "gateway.yaml").write_text("limits: {detachGraceSeconds: 100}\n")
    gateway = [str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml")]
    async with running(folder, tp=1, sim=("--sim-decode-seconds", "0.02"), gateway=gateway) as cluster:
        yield cluster


def read(url: str, kind: str) -> list[Chunk]:
    with Client(url) as client:
        return list(getattr(client, kind)(**REQUESTS[kind]))


async def read_async(url: str, kind: str) -> list[Chunk]:
    async with AsyncClient(url) as client:
        return [chunk async for chunk in getattr(client, kind)(**REQUESTS[kind])]


def join_choices(chunks: list[Chunk]) -> dict[int, tuple[list[int], str, int]]:
    """Of each answer: its tokens, its text, how often it ended."""
    out: dict[int, tuple[list[int], str, int]] = {}
    for chunk in chunks:
        ids, text, ends = out.get(chunk.index, ([], "", 0))
        out[chunk.index] = ([*ids, *chunk.token_ids], text + chunk.text, ends + (chunk.finish_reason is not None))
    return out


async def test_repeated_disconnects_lose_and_repeat_nothing(cluster: Cluster) -> None:
    """While it does, the worker of some of the streams dies."""
    expected = {kind: join_choices(await read_async(cluster.url, kind)) for kind in REQUESTS}
    assert all(len(ids) == 60 and ends == 1 for answers in expected.values() for ids, _, ends in answers.values())
    async with proxy_to(cluster.url.removeprefix("http://")) as proxy:
        proxy.fray(6000)
        url = f"http://{proxy.endpoint}"
        tasks = [asyncio.create_task(read_async(url, kind)) for kind in REQUESTS]
        tasks += [asyncio.create_task(asyncio.to_thread(read, url, kind)) for kind in REQUESTS]
        await asyncio.sleep(0.5)
        (await cluster.tree("a"))[0].kill()
        for kind, chunks in zip([*REQUESTS] * 2, await asyncio.gather(*tasks), strict=True):
            assert join_choices(chunks) == expected[kind], kind
        assert proxy.connections > 2 * len(tasks)


async def test_reconnect_after_completion_gets_all_choices(cluster: Cluster) -> None:
    expected = join_choices(await read_async(cluster.url, "completion"))
    async with proxy_to(cluster.url.removeprefix("http://")) as proxy:
        async with AsyncClient(f"http://{proxy.endpoint}") as client:
            chunks = []
            stream = client.completion(**REQUESTS["completion"])
            async for chunk in stream:
                chunks.append(chunk)
                if len(chunks) == 20:
                    proxy.cut()
                    healing = asyncio.create_task(_heal_after_completion(cluster, proxy, stream.id))
        await healing
    assert join_choices(chunks) == expected


async def _heal_after_completion(cluster: Cluster, proxy: Proxy, stream: str) -> None:
    for answer in ("00", "01"):
        await until(lambda a=answer: _has_state(cluster, stream + a, "COMPLETED"), 10, "it ends without its reader")
    await proxy.heal()


async def test_early_exit_cancels_the_stream(cluster: Cluster) -> None:
    long = {**REQUESTS["completion"], "max_tokens": 5000}
    async with AsyncClient(cluster.url) as client:
        async with client.completion(**long) as stream:
            async for _ in stream:
                break
        await until(
            lambda: _has_state(cluster, f"{stream.id}00", "CANCELLED"), 20, "it is cancelled, not left to its grace"
        )


async def _has_state(cluster: Cluster, stream: str, state: str) -> bool:
    record = await cluster.stream(stream)
    return record is not None and record.state == state
