"""Engines with `--stream-interval 100` at 20 tokens a second, which are silent for five seconds between frames."""

import asyncio

import pytest
import pytest_asyncio

from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

ENGINE_ARGS = ("--stream-interval", "100", "--sim-decode-seconds", "0.05")
TOKENS = 210


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with running(tmp_path_factory.mktemp("cluster"), sim=ENGINE_ARGS) as cluster:
        yield cluster


@pytest.mark.parametrize("streams", [1, 10])
async def test_silence_between_frames_moves_no_stream(cluster, streams):
    async def stream_after(delay):
        await asyncio.sleep(delay)
        return await watch(cluster.url, body(tokens=TOKENS), group="a")

    for response in await asyncio.gather(*(stream_after(number / 2) for number in range(streams))):
        assert (len(response.ids), response.broken, response.recomputed) == (TOKENS, [], 0)
        assert len(response.times) <= 4
    assert (await cluster.endpoint("a")).state == "ready"
    assert await cluster.faults() == []


@pytest.mark.parametrize(
    ("group", "fault"),
    [
        ("hung-rank", "slow:factor=10000"),
        ("frozen-detokenizer", "freeze:rank=detokenizer"),
    ],
)
async def test_stream_leaves_an_engine_that_stalls_between_frames(cluster, group, fault):
    arguments = (*ENGINE_ARGS, "--sim-fault", f"{fault},call=true,tokens=1,after=2")
    await cluster.apply_groups([group], tp=1, sim=arguments)
    await cluster.ready(group)
    request = body(tokens=TOKENS, logprobs=1)  # if only sent tokens counted, it would wait as the stall's cause
    response, reference = await asyncio.gather(
        watch(cluster.url, request, group=group, timeout=100), watch(cluster.url, request, group="b")
    )
    assert (response.ids, response.broken) == (reference.ids, [])
    assert response.recomputed
