"""Sends requests and faults to an engine itself, and reads what its daemon's health checks and canaries find."""

import asyncio
import contextlib
from typing import Any

import aiohttp
import msgspec

from infctl.store.codec import decode
from infctl.store.records.cluster import KnownAnswer, Secret
from tests.support.clusters.noded import Cluster, until
from tests.support.monitoring.log_file import whole_lines

FAST = ["--sim-load-seconds", "0.1", "--sim-decode-seconds", "0.01"]


async def ask(cluster: Cluster, path: str, body: Any = None, *, admin: bool = False) -> tuple[int, Any]:
    """One call of the engine itself, past every gateway."""
    endpoint = await cluster.endpoint()
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert endpoint is not None and kv is not None
    secret = decode(Secret, kv.value)
    headers = {"authorization": f"Bearer {secret.admin_key if admin else secret.api_key}"}
    async with (
        aiohttp.ClientSession(headers=headers) as http,
        http.request("POST" if body else "GET", endpoint.url + path, json=body) as answer,
    ):
        raw = await answer.read()
        return answer.status, msgspec.json.decode(raw) if raw else None


def generation(prompt: int, tokens: int) -> dict[str, Any]:
    sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}
    return {"input_ids": [7] * prompt, "sampling_params": sampling, "stream": False}


async def inject_fault(port: int, **fault: Any) -> None:
    async with aiohttp.ClientSession() as http, http.post(f"http://127.0.0.1:{port}/fault", json=fault) as answer:
        assert answer.status == 200, await answer.text()


def health_steps(cluster: Cluster, kind: str) -> list[dict[str, Any]]:
    """Recorded steps of the health machine whose event or one of whose effects is of this type."""
    files = cluster.noded.record.glob("*.jsonl")
    lines = [msgspec.json.decode(line) for file in files for line in whole_lines(file).splitlines() if kind in line]
    steps = [line for line in lines if line["machine"] == "health" and "event" in line]
    return [step for step in steps if step["event"]["type"] == kind or any(e["type"] == kind for e in step["effects"])]


async def read_known_answer(cluster):
    return decode(KnownAnswer, (await cluster.store.get(cluster.keys.pool_answer("p"))).value)


async def wait_for_canaries(cluster, count):
    """Wait for further canaries, none of which may be wrong."""
    wanted = len(health_steps(cluster, "CanaryAnswered")) + count

    async def have_run():
        events = [step["event"] for step in health_steps(cluster, "CanaryAnswered")]
        assert [event["why"] for event in events if event["why"]] == []
        return len(events) >= wanted

    await until(have_run, 120)


@contextlib.asynccontextmanager
async def keep_busy(cluster, tokens=3000, clients=2):
    async def send_requests():
        with contextlib.suppress(aiohttp.ClientError):
            while True:
                await ask(cluster, "/generate", generation(5, tokens))

    tasks = [asyncio.create_task(send_requests()) for _ in range(clients)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
