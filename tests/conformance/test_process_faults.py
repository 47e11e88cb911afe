"""What clients and a supervisor observe when an engine process is frozen, killed or terminated.

This file sorts after the other tests of the real engine, and the tests that terminate an engine come last, so that
a run restarts as few engines as possible.
"""

import asyncio
import contextlib
import signal
import time

import httpx
import pytest

from tests.conformance.engines import HEALTH_TIMEOUT, Engine, answers, ended, refuses
from tests.conformance.streams import body, call, loads, quiet, stream, until, wait_for_stall

STILL_SECONDS = 2.0


@pytest.mark.parametrize("rank", ["0", "1"])
async def test_frozen_rank_stops_streams_and_heartbeat(two_ranks: Engine, rank: str):
    engine = two_ranks
    await quiet(engine)
    observed: dict[str, object] = {}

    async def on_frame(count: int) -> None:
        if count != 6:
            return
        engine.send(rank, signal.SIGSTOP)
        observed["running"] = (await wait_for_stall(engine))["num_running_reqs"]
        for path in ("/ready", "/model_info", "/v1/models"):
            observed[path] = await answers(engine, path)
        observed["/server_info"] = await answers(engine, "/server_info", 0.7)
        observed["/health"] = await answers(engine, "/health", 1.3)
        engine.send(rank, signal.SIGCONT)

    tokens = {"sim": 400, "sglang": 24}[engine.kind]  # still under way when the signal comes, at each one's pace
    response = await stream(engine, body(max_new=tokens), on_frame=on_frame)
    assert observed["running"] == 1
    assert [observed[p] for p in ("/ready", "/model_info", "/v1/models")] == [200, 200, 200]
    assert observed["/server_info"] is None
    assert observed["/health"] is None
    assert max(b - a for a, b in zip(response.at, response.at[1:], strict=False)) > STILL_SECONDS
    assert response.finish == {"type": "length", "length": tokens}


async def test_ready_repeats_failed_health_check(two_ranks: Engine):
    engine = two_ranks
    await quiet(engine)
    engine.send("1", signal.SIGSTOP)
    began = time.monotonic()
    assert await answers(engine, "/health", 40.0) == 503
    assert time.monotonic() - began > HEALTH_TIMEOUT - 1
    assert [await answers(engine, path) for path in ("/ready", "/ping")] == [503, 503]
    engine.send("1", signal.SIGCONT)
    await quiet(engine)
    assert await answers(engine, "/ready") == 503
    assert await answers(engine, "/health", 10.0) == 200
    assert [await answers(engine, path) for path in ("/ready", "/ping")] == [200, 200]


@pytest.mark.parametrize("rank", ["0", "1"])
async def test_frozen_rank_stops_the_load_time_of_an_idle_engine(two_ranks: Engine, rank: str):
    engine = two_ranks
    await quiet(engine)
    engine.send(rank, signal.SIGSTOP)
    try:
        frozen_stamp = (await wait_for_stall(engine, 2.2))["timestamp"]  # a turn of the idle engine is a second
    finally:
        engine.send(rank, signal.SIGCONT)

    async def moves() -> bool:
        return bool((await loads(engine))["timestamp"] != frozen_stamp)

    await until(moves, 10, "the load time moves again")


async def test_frozen_detokenizer_stops_streams_while_the_load_time_moves(two_ranks: Engine):
    engine = two_ranks
    await quiet(engine)
    stamps: list[float] = []
    health: list[int | None] = []

    async def on_frame(count: int) -> None:
        if count != 6:
            return
        engine.send("detokenizer", signal.SIGSTOP)
        await asyncio.sleep(0.3)
        health.append(await answers(engine, "/health", 10.0))
        began = time.monotonic()

        async def moves() -> bool:
            stamps.append((await loads(engine))["timestamp"])
            return len(set(stamps)) >= 3 and time.monotonic() - began > STILL_SECONDS

        await until(moves, 20, "the load time moves")
        engine.send("detokenizer", signal.SIGCONT)

    tokens = {"sim": 600, "sglang": 150}[engine.kind]  # busy all the while, at each one's pace
    response = await stream(engine, body(max_new=tokens), on_frame=on_frame)
    assert health == [200], "a busy scheduler answers for itself"
    assert max(b - a for a, b in zip(response.at, response.at[1:], strict=False)) > STILL_SECONDS
    assert len(response.ids) == tokens


async def test_sigterm_drains_still_accepts_and_exits_with_zero(two_ranks: Engine):
    engine = two_ranks
    late: list[httpx.Response] = []
    flags: list[int | None] = []

    async def on_frame(count: int) -> None:
        if count != 4:
            return
        engine.send("main", signal.SIGTERM)

        async def leaving() -> bool:
            return await answers(engine, "/ready") == 503

        await until(leaving, 15, "/ready says 503")
        flags.extend([await answers(engine, "/health"), await answers(engine, "/ping")])
        late.append(await call(engine, body(max_new=3, stream=False)))

    tokens = {"sim": 600, "sglang": 60}[engine.kind]  # long enough to see the drain, at each one's pace
    response = await stream(engine, body(max_new=tokens), on_frame=on_frame, seconds=100)
    assert response.finish == {"type": "length", "length": tokens}
    assert response.done
    assert flags == [503, 503]
    assert late[0].status_code == 200
    assert len(late[0].json()["output_ids"]) == 3

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 40, "the engine has left")
    assert engine.process.returncode == 0


async def test_killed_rank_cuts_streams_and_ends_tree(two_ranks: Engine):
    engine = two_ranks
    at: list[float] = []
    flows = asyncio.Event()

    async def begun(count: int) -> None:
        flows.set()

    async def on_frame(count: int) -> None:
        if count == 6:
            await flows.wait()
            at.append(time.monotonic())
            engine.send("1", signal.SIGKILL)

    response, beside = await asyncio.gather(
        stream(engine, body(max_new=400), on_frame=on_frame), stream(engine, body(max_new=400), on_frame=begun)
    )
    for cut_stream in (response, beside):
        assert cut_stream.broken
        assert not cut_stream.done
        assert cut_stream.finish is None
        assert cut_stream.ended - at[0] < 4.5, "with the diagnostics it would be five seconds"

    async def closed() -> bool:
        return await refuses(engine)

    await until(closed, 15, "the port refuses")

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 15, "every process is gone")
    assert engine.process.returncode == -signal.SIGKILL


async def test_empty_prompt_freezes_then_kills_engine(engine: Engine):
    """A real poison request of this version. With the diagnostics at default nothing answers for five seconds."""
    at: list[float] = []
    silent: list[int | None] = []

    async def poison() -> None:
        at.append(time.monotonic())
        with contextlib.suppress(httpx.HTTPError):
            await call(engine, body(max_new=1, text="", stream=False))

    async def watch() -> None:
        # it answers until the scheduler has died of it, and refuses when the five seconds are over
        while (answer := await answers(engine, "/ready", 1.0)) is not None:
            assert answer == 200
            await asyncio.sleep(0.1)
        silent.append(answer)

    tasks: list[asyncio.Task[None]] = []

    async def on_frame(count: int) -> None:
        if count == 6:
            tasks.extend([asyncio.create_task(poison()), asyncio.create_task(watch())])

    response = await stream(engine, body(max_new=400), on_frame=on_frame)
    await asyncio.gather(*tasks)
    assert response.broken
    assert response.finish is None
    assert 4.5 < response.ended - at[0] < 20
    assert silent == [None]

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 20, "every process is gone")
    assert engine.process.returncode == -signal.SIGKILL
