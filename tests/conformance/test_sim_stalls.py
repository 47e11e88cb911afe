"""Healthy stalls of the simulated engine: the first use of a feature, and long prefills."""

import asyncio
import time

from tests.conformance.sims import Start
from tests.conformance.streams import body, call, loads, stream, until, wait_for_stall

LONG = list(range(100, 1100))


async def test_the_first_use_of_a_feature_stops_the_scheduler_but_not_http(start_sim: Start):
    sim = start_sim("--sim-first-use-seconds", "1000")
    assert (await call(sim, body(stream=False, sampling_seed=1))).status_code == 200
    penalised = asyncio.create_task(call(sim, body(stream=False, repetition_penalty=1.05)))
    load = await wait_for_stall(sim, 0.6)
    assert (load["num_running_reqs"], load["num_waiting_reqs"], load["num_unreceived_reqs"]) == (0, 0, 1)
    assert not penalised.done()
    penalised.cancel()


async def test_each_feature_stalls_once(start_sim: Start):
    sim = start_sim("--sim-first-use-seconds", "0.2")
    request = body(stream=False, temperature=1, sampling_seed=1, presence_penalty=1, regex="a") | {"rid": None}
    began = time.monotonic()
    assert (await call(sim, request | {"return_logprob": True})).status_code == 200
    assert time.monotonic() - began >= 5 * 0.2
    sim.fault(kind="slow", factor=30)  # a second round of stalls would outlast the deadline below
    await asyncio.wait_for(call(sim, request), 20)


async def test_a_long_prefill_advances_by_chunks_while_running_streams_wait(start_sim: Start):
    sim = start_sim("--chunked-prefill-size", "100", "--sim-prefill-rate", "1000")
    running = asyncio.create_task(stream(sim, body(max_new=4000)))

    async def decoding() -> bool:
        load = await loads(sim)
        return load["num_running_reqs"] == 1 and load["decode_moments"] is not None

    await until(decoding, 10, "the stream runs")
    before = await loads(sim)
    long = asyncio.create_task(call(sim, body(ids=LONG, max_new=1, stream=False)))
    snapshots = []
    while not long.done():
        snapshots.append(await loads(sim))

    async def published() -> bool:  # the load follows a step's output
        return (await loads(sim))["num_waiting_uncached_tokens"] == 0

    await until(published, 10, "the load shows the last chunk")
    after = await loads(sim)
    running.cancel()
    during = [load for load in snapshots if 0 < load["num_waiting_uncached_tokens"] < len(LONG)]
    assert len({load["total_prefill_uncached_tokens"] for load in during}) > 1
    assert len({load["decode_moments"][0] for load in during}) == 1
    assert {(load["num_running_reqs"], load["num_waiting_reqs"]) for load in during} == {(1, 0)}
    assert after["total_prefill_steps"] - before["total_prefill_steps"] == 10


async def test_aborted_prefill_keeps_cached_chunks(start_sim: Start):
    sim = start_sim("--chunked-prefill-size", "100", "--sim-prefill-rate", "300")
    long = asyncio.create_task(stream(sim, body("long", ids=LONG)))

    async def begun() -> bool:
        return (await loads(sim))["num_waiting_uncached_tokens"] > 0

    await until(begun, 10, "the first chunk is done")
    async with sim.client() as client:
        await client.post("/abort_request", json={"rid": "long"})
    aborted = await long
    assert (aborted.finish["type"], aborted.ids) == ("abort", [])
    sim.fault(kind="slow", factor=0.01)
    assert (await stream(sim, body(ids=LONG))).last["meta_info"]["cached_tokens"] in range(100, 1000, 100)
