"""Real SGLang with `--tokenizer-worker-num 2` in group a. Group b has one tokenizer and takes over."""

import asyncio

import pytest
import pytest_asyncio

from tests.faults.sglang.real_groups import ALL, START_S, engine_of, generation, scheduler, spec_of
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.engines.real_engine import need_sglang_1
from tests.support.inputs.stateful_requests import KINDS, interrupted

pytestmark = [
    pytest.mark.faults,
    pytest.mark.sglang,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1800),
]

CONNECTIONS = 12  # the kernel chooses a worker for each
LONG = 1500  # tokens


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    need_sglang_1()
    folder = tmp_path_factory.mktemp("workers")
    spec = spec_of(folder, "--mem-fraction-static", "0.8") | lenient_timers(folder)
    own = {"a": ["--tokenizer-worker-num", "2"]}
    async with running(folder, tp=1, own=own, patience=START_S, **spec) as cluster:
        yield cluster


async def tokenizer_workers(cluster):
    return [process for process in await cluster.tree("a") if "tokenizer_worker" in " ".join(process.cmdline())]


async def load_of(engine):
    async with engine.get("/v1/loads") as response:
        return (await response.json())["loads"][0]


async def connect_to(cluster, worker):
    """Return a session whose only connection this worker has accepted."""
    (other,) = set(await tokenizer_workers(cluster)) - {worker}
    engine = await engine_of(cluster, "a")
    other.suspend()
    try:
        await load_of(engine)
    finally:
        other.resume()
    return engine


async def test_plugin_has_all_capabilities(cluster):
    endpoint = await cluster.endpoint("a")
    assert (endpoint.capabilities, endpoint.plugin_problem) == (ALL, "")
    assert len(await tokenizer_workers(cluster)) == 2


@pytest.mark.long
async def test_disconnects_abort_the_requests(cluster):
    async with await engine_of(cluster, "a") as engine:

        async def is_idle():
            return (await load_of(engine))["num_running_reqs"] == 0

        steps_before = (await load_of(engine))["decode_moments"][0]
        responses = [Seen() for _ in range(CONNECTIONS)]
        streams = [asyncio.create_task(watch(cluster.url, body(tokens=LONG), seen, "a")) for seen in responses]
        await until(lambda: all(response.ids for response in responses), 120, "all streams have a token")
        assert not await is_idle()
        for stream in streams:
            stream.cancel()
        await asyncio.gather(*streams, return_exceptions=True)
        await until(is_idle, 120, "the engine is idle", 0.2)
        assert (await load_of(engine))["decode_moments"][0] - steps_before < LONG * 0.9


async def test_each_worker_checks_the_key(cluster):
    for worker in await tokenizer_workers(cluster):
        async with await connect_to(cluster, worker) as engine:
            del engine.headers["authorization"]
            async with engine.post("/generate", json=generation([5], 1)) as response:
                assert response.status == 401


async def test_abort_reaches_a_request_of_another_worker(cluster):
    first, second = await tokenizer_workers(cluster)
    request = generation([5], LONG) | {"rid": "to-abort", "stream": True}
    async with await connect_to(cluster, first) as owner, owner.post("/generate", json=request) as stream:
        await stream.content.readline()
        async with await connect_to(cluster, second) as other:
            headers = await cluster.admin_headers("a")
            await other.post("/abort_request", json={"rid": "to-abort"}, headers=headers, raise_for_status=True)
        assert b'"type":"abort"' in await stream.content.read()


@pytest.mark.long
async def test_replays_arrive_through_the_workers(cluster):
    async with interrupted(cluster, "b", KINDS, lambda tokens: [(tokens // 2,)]):
        (await scheduler(cluster, "b")).kill()


async def test_worker_death_ends_the_launch_and_streams_continue(cluster):
    await cluster.healthy("a", "b", timeout=START_S)
    footprint = cluster.footprint("a")
    async with interrupted(cluster, "a", KINDS, lambda tokens: [(tokens // 2,)]):
        (await tokenizer_workers(cluster))[0].kill()
    (fault,) = [fault for fault in await cluster.faults() if fault.group == "a"]
    assert fault.reason == "process-exited"
    assert "sglang::tokenizer_worker" in fault.evidence
    _, description, _ = await cluster.cli("describe", "group/a")
    assert "sglang::tokenizer_worker" in description
    await cluster.nothing_left(footprint, 30)
