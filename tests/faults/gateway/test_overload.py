"""Under overload, each request is either served completely or rejected promptly."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from infctl.store.records.cluster import Secret
from tests.support.clients.stream_client import PATIENCE, Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SETTINGS = """\
apiVersion: infctl/v1
kind: GatewayConfig
admission: {queueSeconds: 8}
"""
# A canary is due every 15 polls, so never. It would take the queue slot that a test fills in its place.
NODE = "limits: {loadsPollSeconds: 60, stallSeconds: 70, leaseTtlSeconds: 80}"
CAPACITY = 16
TOKENS = 90  # two seconds: who goes first never waits for eight, the last of all the others must


@pytest.fixture(scope="module")
def fault_port() -> int:
    return free_ports(1)[0]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory, fault_port: int) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "gateway.yaml").write_text(SETTINGS)
    gateway = (str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml"))
    sim = ("--sim-decode-seconds", "0.02", "--sim-admin-port", str(fault_port))
    (folder / "node.yaml").write_text(NODE)
    daemon = ("--config", str(folder / "node.yaml"))
    async with running(
        folder, ("a",), tp=1, sim=sim, gateway=gateway, daemon=daemon, maxRunning=8, maxQueued=8
    ) as cluster:
        yield cluster


async def send_request(cluster: Cluster, priority: str, tokens: int) -> tuple[int, float, str | None]:
    """Status, seconds to the head of the answer, and Retry-After; a stream that began must end whole."""
    began = time.monotonic()
    headers = {"x-infctl-priority": priority}
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"{cluster.url}/v1/completions", json=body(tokens=tokens), headers=headers) as answer,
    ):
        head = time.monotonic() - began
        text = await answer.text()
        assert (answer.status == 200) == text.endswith("data: [DONE]\n\n"), text[-300:]
        assert answer.status == 200 or '"type":"overloaded"' in text
        return answer.status, head, answer.headers.get("retry-after")


async def test_overload_sheds_batch_and_serves_interactive(cluster: Cluster) -> None:
    """Each client asks again and again, as impatient ones do, until enough has happened."""
    statuses: list[int] = []
    deadline = time.monotonic() + PATIENCE

    async def client(priority: str) -> list[tuple[int, float, str | None]]:
        seen = []
        while (statuses.count(200) <= 3 * CAPACITY or 503 not in statuses) and time.monotonic() < deadline:
            seen.append(await send_request(cluster, priority, TOKENS))
            statuses.append(seen[-1][0])
            await asyncio.sleep(0.05 if seen[-1][0] == 503 else 0.0)
        return seen

    kinds = ["interactive"] * 4 + ["batch"] * (5 * CAPACITY - 4)
    by_client = await asyncio.gather(*(client(kind) for kind in kinds))
    interactive = [
        reply for seen, kind in zip(by_client, kinds, strict=True) if kind == "interactive" for reply in seen
    ]
    replies = [reply for seen in by_client for reply in seen]
    served = [reply for reply in replies if reply[0] == 200]
    refused = [reply for reply in replies if reply[0] != 200]
    assert all(status == 200 for status, _, _ in interactive), "they go before all the others"
    assert len(served) > 3 * CAPACITY and refused
    assert all(status == 503 and int(after or 0) >= 1 for status, _, after in refused)
    assert not await count_engine_refusals(cluster), "its engine was never sent more than it takes"


@pytest.mark.parametrize(("strangers", "most"), [(1, 0), (2, 4)], ids=["the canary", "one more"])
async def test_foreign_requests_do_not_fail_the_queue(cluster: Cluster, strangers: int, most: int) -> None:
    """The canary has a place of its own. Who takes another one costs a request a second, not all that wait."""
    (endpoint,) = await cluster.ready("a")
    secret = await cluster.read_record(cluster.keys.secret("a"), Secret)
    assert secret is not None
    before = await count_engine_refusals(cluster)
    running = [Seen() for _ in range(CAPACITY // 2)]
    key = {"authorization": f"Bearer {secret.api_key}"}

    async def send_foreign_request() -> None:
        request = {"input_ids": [10, 11], "sampling_params": {"max_new_tokens": 1}}
        async with engine.post("/generate", json=request) as answer:
            await answer.read()

    async def queued() -> bool:
        async with engine.get("/v1/loads") as answer:
            return bool((await answer.json())["loads"][0]["num_waiting_reqs"] >= strangers)

    async def all_there() -> bool:
        status: Any = await cluster.get(cluster.admin + "/v1/status")
        return bool(status["admission"]["waiting"] + sum(task.done() for task in waiting) >= CAPACITY // 2)

    async with aiohttp.ClientSession(endpoint.url, headers=key) as engine, asyncio.TaskGroup() as group:
        first = [group.create_task(watch(cluster.url, body(tokens=5000), seen)) for seen in running]
        await until(lambda: all(seen.ids for seen in running), 30, "the batch is full")
        for _ in range(strangers):
            group.create_task(send_foreign_request())
        await until(queued, 30, "they stand in the engine's queue")
        waiting = [group.create_task(send_request(cluster, "standard", 2)) for _ in range(CAPACITY)]
        await until(all_there, 30, "half of them are at the engine, the others in the line")
        for task in first:
            task.cancel()
    assert sum(task.result()[0] != 200 for task in waiting) <= most
    assert await count_engine_refusals(cluster) - before <= most


async def count_engine_refusals(cluster: Cluster) -> int:
    """By the engine, so far."""
    counters: Any = (await cluster.get(cluster.admin + "/v1/status"))["counters"]
    return int(counters.get("retries", 0) + counters.get("retries_refused", 0))


async def test_a_rejection_inside_an_engines_200_becomes_a_503(cluster: Cluster, fault_port: int) -> None:
    seen = Seen()
    for first in range(10, 20):  # once more where the refusal came after the half second that a status waits for it
        seen = Seen()
        task = asyncio.create_task(watch(cluster.url, body(prompt=[first, *range(20, 49)] * 900, tokens=5), seen))
        await until(lambda reply=seen: reply.status or are_prefilling(cluster, 1), 10, "its engine has it")
        async with aiohttp.ClientSession() as http:
            await http.post(f"http://127.0.0.1:{fault_port}/fault", json={"kind": "wire", "do": "abort_503"})
        await task
        if seen.status != 200:
            break
    assert seen.status == 503 and seen.error and seen.error["type"] == "overloaded", "not a 200 with an error in it"
    assert seen.error["retryable"] is True and not seen.ids


async def are_prefilling(cluster: Cluster, count: int) -> bool:
    status = await cluster.get(cluster.admin + "/v1/streams")
    return len(status) == count and all(stream["state"] == "PREFILLING" for stream in status.values())  # type: ignore[index]
