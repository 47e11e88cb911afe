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

from tests.conformance.engines import HEALTH_TIMEOUT, Engine
from tests.conformance.streams import body, call, loads, quiet, standing, stream, until

STILL_SECONDS = 2.0


async def answers(engine: Engine, path: str, seconds: float = 20.0) -> int | None:
    """Status of a GET, None when it did not answer in time; raises ConnectError when the port refuses."""
    async with engine.client(timeout=seconds) as client:
        try:
            return (await client.get(path)).status_code
        except (httpx.ReadTimeout, httpx.RemoteProtocolError, httpx.ReadError):
            return None


async def refuses(engine: Engine) -> bool:
    try:
        await answers(engine, "/ready", 2.0)
    except (httpx.ConnectError, httpx.ConnectTimeout):
        return True
    return False


async def ended(engine: Engine) -> bool:
    return engine.process.poll() is not None and not engine.survivors()


@pytest.mark.parametrize("rank", ["0", "1"])
async def test_frozen_rank_stops_streams_and_the_load_time_while_http_answers(two_ranks: Engine, rank: str):
    engine = two_ranks
    await quiet(engine)
    seen: dict[str, object] = {}

    async def on_frame(count: int) -> None:
        if count != 6:
            return
        engine.send(rank, signal.SIGSTOP)
        seen["running"] = (await standing(engine))["num_running_reqs"]
        for path in ("/ready", "/model_info", "/v1/models"):
            seen[path] = await answers(engine, path)
        seen["/server_info"] = await answers(engine, "/server_info", 0.7)
        seen["/health"] = await answers(engine, "/health", 1.3)
        engine.send(rank, signal.SIGCONT)

    tokens = {"sim": 400, "sglang": 24}[engine.kind]  # still under way when the signal comes, at each one's pace
    got = await stream(engine, body(max_new=tokens), on_frame=on_frame)
    assert seen["running"] == 1
    assert [seen[p] for p in ("/ready", "/model_info", "/v1/models")] == [200, 200, 200]
    assert seen["/server_info"] is None
    assert seen["/health"] is None
    assert max(b - a for a, b in zip(got.at, got.at[1:], strict=False)) > STILL_SECONDS
    assert got.finish == {"type": "length", "length": tokens}


async def test_health_fails_after_its_timeout_and_ready_repeats_that_until_the_next_check(two_ranks: Engine):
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
        one = (await standing(engine, 2.2))["timestamp"]  # a turn of the idle engine is a second
    finally:
        engine.send(rank, signal.SIGCONT)

    async def moves() -> bool:
        return bool((await loads(engine))["timestamp"] != one)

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
    got = await stream(engine, body(max_new=tokens), on_frame=on_frame)
    assert health == [200], "a busy scheduler answers for itself"
    assert max(b - a for a, b in zip(got.at, got.at[1:], strict=False)) > STILL_SECONDS
    assert len(got.ids) == tokens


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
    got = await stream(engine, body(max_new=tokens), on_frame=on_frame, seconds=100)
    assert got.finish == {"type": "length", "length": tokens}
    assert got.done
    assert flags == [503, 503]
    assert late[0].status_code == 200
    assert len(late[0].json()["output_ids"]) == 3

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 40, "the engine has left")
    assert engine.process.returncode == 0


async def test_killed_rank_ends_every_stream_without_a_word_and_the_whole_tree(two_ranks: Engine):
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

    got, beside = await asyncio.gather(
        stream(engine, body(max_new=400), on_frame=on_frame), stream(engine, body(max_new=400), on_frame=begun)
    )
    for one in (got, beside):
        assert one.broken
        assert not one.done
        assert one.finish is None
        assert one.ended - at[0] < 4.5, "with the diagnostics it would be five seconds"

    async def closed() -> bool:
        return await refuses(engine)

    await until(closed, 15, "the port refuses")

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 15, "every process is gone")
    assert engine.process.returncode == -signal.SIGKILL


async def test_prompt_without_tokens_kills_the_engine_which_freezes_first_by_default(engine: Engine):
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

    got = await stream(engine, body(max_new=400), on_frame=on_frame)
    await asyncio.gather(*tasks)
    assert got.broken
    assert got.finish is None
    assert 4.5 < got.ended - at[0] < 20
    assert silent == [None]

    async def gone() -> bool:
        return await ended(engine)

    await until(gone, 20, "every process is gone")
    assert engine.process.returncode == -signal.SIGKILL
