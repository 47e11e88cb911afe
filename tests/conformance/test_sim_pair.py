"""A simulated prefill/decode pair generates the same tokens as one engine and fails as SGLang 0.5.23 does."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from infctl.adapters.free_port import free_port
from tests.conformance.sims import GREEDY, Sim, launch, wait_ready
from tests.conformance.streams import finish_of

LOST = 0.5
TRANSFER = 3.0  # long enough to be seen, and to be cut off
PROMPT = [300, 301, 302]


async def post(sim: Sim, room: int | None, port: int, tokens: int = 20, **more: Any) -> httpx.Response:
    body: dict[str, Any] = {
        "input_ids": PROMPT,
        "rid": f"room-{room}",
        "sampling_params": {**GREEDY, "max_new_tokens": tokens},
        "bootstrap_host": "127.0.0.1",
        "bootstrap_port": port,
    }
    if room is not None:
        body["bootstrap_room"] = room
    async with httpx.AsyncClient(timeout=60) as client:
        return await client.post(sim.url + "/generate", json=body | more)


def queues(sim: Sim) -> tuple[int, int]:
    """Requests that wait or run, and computed ones that nobody has fetched."""
    (load,) = httpx.get(sim.url + "/v1/loads", timeout=30).json()["loads"]
    return load["num_running_reqs"] + load["num_waiting_reqs"], load["disaggregation"]["prefill_inflight_queue_reqs"]


async def until(sim: Sim, wanted: tuple[int, int]) -> None:
    deadline = time.monotonic() + 45
    while queues(sim) != wanted:
        assert time.monotonic() < deadline, queues(sim)
        await asyncio.sleep(0.02)


class Pair(NamedTuple):
    prefill: Sim
    decode: Sim
    port: int
    expected: list[int]


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Both halves, and what one engine says to the prompt."""
    folder = tmp_path_factory.mktemp("pair")
    port = free_port()
    flags = ("--disaggregation-bootstrap-port", str(port), "--sim-transfer-seconds", str(TRANSFER))
    prefill = launch(model, folder, "--disaggregation-mode", "prefill", *flags)
    decode = launch(model, folder, "--disaggregation-mode", "decode", "--sim-lost-prefill-seconds", str(LOST))
    alone = launch(model, folder)
    engines = (prefill, decode, alone)
    try:
        for engine in engines:
            wait_ready(engine)
        body = {"input_ids": PROMPT, "sampling_params": {**GREEDY, "max_new_tokens": 20}}
        expected = httpx.post(alone.url + "/generate", json=body, timeout=20).json()["output_ids"]
        yield Pair(prefill, decode, port, expected)
    finally:
        for engine in engines:
            engine.end()


async def test_pair_equals_unified_engine_and_needs_room(pair: Pair) -> None:
    prefill, decode, port, expected = pair
    first, whole = await asyncio.gather(post(prefill, 7, port), post(decode, 7, port))
    assert whole.json()["output_ids"] == expected and len(expected) == 20
    assert first.json()["output_ids"] == expected[:1]
    assert finish_of(first.json()) == {"type": "length", "length": 0}
    for half in (prefill, decode):
        refused = await post(half, None, port)
        assert refused.status_code == 400 and "without bootstrap room id" in refused.text
        faked = await post(half, 0, port, bootstrap_host="2.2.2.2")
        assert faked.status_code == 200, "health probes ask so, and nothing is transferred"
        right = faked.json()["output_ids"] == expected[: 1 if half is prefill else 20]
        assert right == (half is prefill), "a decode engine without a KV cache cannot know what follows"


async def test_prefill_holds_unfetched_kv_until_abort(pair: Pair) -> None:
    prefill, decode, port, _ = pair
    halves = [asyncio.create_task(post(half, 9, port, stream=True)) for half in (prefill, decode)]
    await until(prefill, (0, 1))
    halves[1].cancel()
    await asyncio.sleep(TRANSFER + 0.5)
    assert queues(prefill) == (0, 1) and not halves[0].done()
    async with httpx.AsyncClient(timeout=30) as client:
        await client.post(prefill.url + "/abort_request", json={"rid": "room-9"})
    assert '"status_code":500' in (await halves[0]).text
    await until(prefill, (0, 0))
    await until(decode, (0, 0))


async def test_decode_reports_lost_prefill_late(pair: Pair) -> None:
    """The last case: nothing is left of the prefill engine after it."""
    prefill, decode, port, _ = pair
    decoding = [asyncio.create_task(post(half, 1, port, tokens=300)) for half in (prefill, decode)]
    await decoding[0]
    transferring = [asyncio.create_task(post(half, 2, port)) for half in (prefill, decode)]
    early = asyncio.create_task(post(decode, 3, port))
    await until(prefill, (0, 1))
    died = time.monotonic()
    prefill.end()
    for lost in (transferring[1], early):
        answer = await lost
        assert answer.status_code == 500 and "Lost connection with prefill instance" in answer.text
    assert time.monotonic() - died > LOST
    assert len((await decoding[1]).json()["output_ids"]) == 300
    await until(decode, (0, 0))
    await asyncio.gather(*transferring, return_exceptions=True)
