"""Streams on prefill/decode pairs survive the loss of either worker at any stage."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from infctl.store.records.cluster import Secret, StreamRecord
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

KV_TOKENS = 15_000
PREFILLS = ("p1", "p2")
DECODES = ("d1", "d2")
# so that both can be cut in two, also by a test that stood still for a moment
SLOW = ("--sim-first-token-seconds", "0.5", "--sim-transfer-seconds", "3")
# a decode worker that says so late that its partner is gone that nobody could wait for it
PATIENT = ("--sim-decode-seconds", "0.02", "--sim-lost-prefill-seconds", "300", "--max-total-tokens", str(KV_TOKENS))
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}
TOKENS = 200  # four seconds, for the same reason


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    config = folder / "gateway.yaml"
    config.write_text("admission: {queueSeconds: 100}\n")  # who waits there is still there when somebody looks
    gateway = [str(BIN / "infctl-gateway"), "--config", str(config)]
    async with running(folder, groups=(), gateway=gateway) as cluster:
        await cluster.apply_groups(PREFILLS, tp=1, sim=SLOW, role="prefill", **FAST_RESTART)
        await cluster.apply_groups(DECODES, tp=1, sim=PATIENT, role="decode", **FAST_RESTART)
        await cluster.ready(*PREFILLS, *DECODES, timeout=90)
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    """All four groups are ready, whatever the test before did; after it no engine has anything left."""
    await shared.healthy(*PREFILLS, *DECODES)
    yield shared
    await shared.healthy(*PREFILLS, *DECODES)
    for group in (*PREFILLS, *DECODES):
        await until(lambda g=group: is_idle(shared, g), 30, f"{group} has nothing left to do")


async def queues(cluster: Cluster, group: str) -> tuple[int, int]:
    """Requests that an engine has, running or waiting, and computed ones that nobody has fetched yet."""
    endpoint = await cluster.endpoint(group)
    secret = await cluster.read_record(cluster.keys.secret(group), Secret)
    assert endpoint and secret
    headers = {"authorization": f"Bearer {secret.api_key}"}
    async with aiohttp.ClientSession(headers=headers) as http, http.get(f"{endpoint.url}/v1/loads") as answer:
        (load,) = (await answer.json())["loads"]
    return load["num_running_reqs"] + load["num_waiting_reqs"], load["disaggregation"]["prefill_inflight_queue_reqs"]


async def is_idle(cluster: Cluster, group: str) -> bool:
    return await queues(cluster, group) == (0, 0)


async def start_transfer(cluster: Cluster) -> tuple[Seen, asyncio.Task[Seen], StreamRecord]:
    """A stream whose prompt is being computed."""
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=TOKENS), seen))
    await until(lambda: seen.stream, 10, "a response")

    async def read_record() -> StreamRecord | None:
        record = await cluster.stream(seen.stream)
        return record if record and record.state == "TRANSFERRING" and record.prefill else None

    return seen, task, await until(read_record, 10, "its prefill worker is known")


def group_of(launch: str) -> str:
    return launch.rpartition("-")[0]


async def kill(cluster: Cluster, group: str, when: Callable[[], object] = lambda: True) -> None:
    """At the moment when it is so: nothing is looked up between."""
    main = (await cluster.tree(group))[0]
    await until(when, 20, f"the moment to kill {group}")
    main.kill()


async def assert_completed(cluster: Cluster, seen: Seen, expected: Seen) -> StreamRecord:
    assert seen.error is None and seen.broken == [] and seen.done
    assert seen.ids == expected.ids and seen.text == expected.text and seen.usage == expected.usage

    async def read_record() -> StreamRecord | None:
        record = await cluster.stream(seen.stream)
        return record if record and record.state == "COMPLETED" else None

    record: StreamRecord = await until(read_record, 10, "the record of the end")
    return record


async def test_a_stream_outlives_either_half_of_its_pair(cluster: Cluster) -> None:
    expected = await watch(cluster.url, body(tokens=TOKENS))
    first = await assert_completed(cluster, expected, expected)
    assert len(expected.ids) == TOKENS and first.group in DECODES and first.migrations == 0

    seen, task, record = await start_transfer(cluster)
    await kill(cluster, group_of(record.prefill))  # before the cache has begun to move
    await task
    assert (await assert_completed(cluster, seen, expected)).migrations == 1
    await cluster.ready(*PREFILLS, *DECODES)

    seen, task, record = await start_transfer(cluster)
    prefill = group_of(record.prefill)
    await kill(cluster, prefill, lambda: is_sending_kv(cluster, prefill))  # while the cache moves
    await task
    assert (await assert_completed(cluster, seen, expected)).migrations == 1
    await cluster.ready(*PREFILLS, *DECODES)

    seen, task, record = await start_transfer(cluster)
    await kill(cluster, group_of(record.prefill), lambda: len(seen.ids) >= 10)
    await task
    assert (await assert_completed(cluster, seen, expected)).migrations == 0, "nobody needed that worker any more"
    await cluster.healthy(*PREFILLS, *DECODES)

    seen, task, record = await start_transfer(cluster)
    await kill(cluster, record.group, lambda: len(seen.ids) >= 10)
    await task
    last = await assert_completed(cluster, seen, expected)
    assert last.migrations == 1 and last.group != record.group


async def is_sending_kv(cluster: Cluster, group: str) -> bool:
    return (await queues(cluster, group))[1] > 0


async def test_lost_decode_or_client_frees_the_prefill_worker(
    cluster: Cluster,
) -> None:
    """The cluster's fixture looks that nothing is left on any engine."""
    expected = await watch(cluster.url, body(tokens=TOKENS))
    seen, task, record = await start_transfer(cluster)
    await kill(cluster, record.group)
    await task
    assert (await assert_completed(cluster, seen, expected)).migrations == 1
    await cluster.ready(*PREFILLS, *DECODES)
    _, task, _ = await start_transfer(cluster)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_kv_pressure_keeps_requests_in_the_gateway(cluster: Cluster) -> None:
    """Two prompts fill both workers, two more were sent before that was known: nobody follows them."""
    launches = [endpoint.launch for endpoint in await cluster.ready(*DECODES)]

    def checked() -> bool:
        passed = [line for line in cluster.log("gateway").splitlines() if "pair.passed" in line]
        return all(
            any(source in line and launch in line for line in passed) for source in sources for launch in launches
        )

    sources = [endpoint.launch for endpoint in await cluster.ready(*PREFILLS)]
    await until(checked, 90, "every pair has passed its canary")
    large = body([300] * (KV_TOKENS * 2 // 3), tokens=KV_TOKENS // 4)  # it speaks for longer than this takes
    clients = [asyncio.create_task(watch(cluster.url, large)) for _ in range(4)]

    def cramped() -> bool:
        lines = [line for line in cluster.log("gateway").splitlines() if "worker.cramped" in line]
        return all(any(launch in line for line in lines) for launch in launches)

    async def waiting() -> bool:
        status: dict[str, Any] = await cluster.get(f"{cluster.admin}/v1/status")
        return bool(status["admission"]["waiting"] == 4)

    try:
        await until(cramped, 30, "the gateway knows it of both")
        clients += [asyncio.create_task(watch(cluster.url, body())) for _ in range(4)]
        await until(waiting, 30, "all that came later wait at the gateway")
        loads: dict[str, Any] = await cluster.get(f"{cluster.admin}/v1/launches")
        assert [loads[launch]["running"] for launch in launches] == [2, 2]
    finally:
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
