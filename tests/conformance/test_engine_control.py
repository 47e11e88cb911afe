"""Pausing, continuing and changing the weight version, as running streams, new requests and probes see them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
import pytest

from tests.conformance.engines import REVISION, Engine
from tests.conformance.streams import ABORTED, abort, body, call, fresh_rid, loads, quiet, stream, until, wait_for_stall

PAUSED = {"message": "Generation paused successfully.", "status": "ok"}
CONTINUED = {"message": "Generation continued successfully.", "status": "ok"}
SILENCE = 1.5


async def post_admin(engine: Engine, path: str, **content: Any) -> httpx.Response:
    async with engine.admin() as client:
        return await client.post(path, json=content)


async def status(engine: Engine, path: str) -> int:
    async with engine.client() as client:
        return (await client.get(path)).status_code


def at_frame(n: int, act: Callable[[], Awaitable[None]]) -> Callable[[int], Awaitable[None]]:
    async def on_frame(count: int) -> None:
        if count == n:
            await act()

    return on_frame


@pytest.mark.parametrize("mode", ["in_place", "retract"])
async def test_a_pause_holds_streams_open_and_silent(engine: Engine, mode: str):
    """Nothing ends and nothing comes; the load time stands still as if the engine were frozen; only /ready tells."""
    await quiet(engine)
    tokens = 300  # the stream must still be running when the pause arrives
    plain = await stream(engine, body(max_new=tokens))
    task: list[asyncio.Task[None]] = []
    frames: list[int] = []
    observed: dict[str, Any] = {}

    async def watch() -> None:
        answer = await post_admin(engine, "/pause_generation", mode=mode)
        observed["answer"] = answer.json()
        stamp = (await wait_for_stall(engine))["timestamp"]
        before = len(frames)
        observed["ready"] = await status(engine, "/ready")
        observed["ping"] = await status(engine, "/ping")
        waiting = asyncio.create_task(stream(engine, body(max_new=2)))
        await asyncio.sleep(SILENCE)
        observed["new call"] = waiting.done()
        observed["frames"] = len(frames) - before
        observed["moved"] = (await loads(engine))["timestamp"] != stamp
        observed["continued"] = (await post_admin(engine, "/continue_generation")).json()
        observed["late"] = await waiting

    async def on_frame(count: int) -> None:
        frames.append(count)
        if count == 5:
            task.append(asyncio.create_task(watch()))

    response = await stream(engine, body(max_new=tokens), on_frame=on_frame)
    await asyncio.gather(*task)
    assert observed["answer"] == PAUSED
    assert (observed["ready"], observed["ping"]) == (503, 200)
    assert (observed["new call"], observed["frames"], observed["moved"]) == (False, 0, False)
    assert observed["continued"] == CONTINUED
    assert observed["late"].status == 200
    assert observed["late"].finish == {"type": "length", "length": 2}
    assert response.ids == plain.ids
    assert response.finish == {"type": "length", "length": tokens}
    assert max(b - a for a, b in zip(response.at, response.at[1:], strict=False)) > SILENCE
    assert response.last["meta_info"]["num_retractions"] == (1 if mode == "retract" else 0)
    assert await status(engine, "/ready") == 200


async def test_headers_of_a_stream_come_at_once_from_a_paused_engine(engine: Engine):
    await post_admin(engine, "/pause_generation", mode="in_place")
    try:
        async with engine.client() as client, client.stream("POST", "/generate", json=body(max_new=2)) as response:
            assert response.status_code == 200
            await post_admin(engine, "/continue_generation")
            lines = [line async for line in response.aiter_lines() if line]
        assert lines[-1] == "data: [DONE]"
    finally:
        await post_admin(engine, "/continue_generation")


async def test_pausing_by_default_aborts_every_stream(engine: Engine):
    await quiet(engine)
    answers: list[httpx.Response] = []

    async def pause() -> None:
        answers.append(await post_admin(engine, "/pause_generation"))

    response = await stream(engine, body(max_new=1500), on_frame=at_frame(4, pause))
    assert response.finish == ABORTED
    assert answers[0].json() == PAUSED
    stamp = (await loads(engine))["timestamp"]

    async def moves() -> bool:
        return bool((await loads(engine))["timestamp"] != stamp)

    await until(moves, 10, "an engine paused this way has nothing to hold and goes on turning")
    assert (await post_admin(engine, "/continue_generation")).json() == CONTINUED


async def test_abort_during_pause(engine: Engine):
    await quiet(engine)
    rid = fresh_rid("pa")

    async def act() -> None:
        await post_admin(engine, "/pause_generation", mode="in_place")
        await abort(engine, rid=rid)
        await asyncio.sleep(SILENCE)
        await post_admin(engine, "/continue_generation")

    response = await stream(engine, body(rid, max_new=1500), on_frame=at_frame(4, act))
    assert response.finish == ABORTED


async def test_invalid_control_requests(engine: Engine):
    answer = await post_admin(engine, "/pause_generation", mode="other")
    assert answer.status_code == 400
    assert "Input should be 'abort', 'retract' or 'in_place'" in answer.json()["message"]
    async with engine.admin() as client:
        assert (await client.post("/continue_generation")).status_code == 400
    assert (await post_admin(engine, "/update_weight_version")).status_code == 400
    assert (await post_admin(engine, "/update_weight_version", new_version=3)).status_code == 400
    assert await status(engine, "/ready") == 200


@pytest.mark.parametrize("path", ["/pause_generation", "/continue_generation", "/update_weight_version"])
async def test_control_routes_need_admin_key(engine: Engine, path: str):
    async with engine.client() as client:
        answer = await client.post(path, json={"mode": "in_place", "new_version": "x", "abort_all_requests": False})
    assert answer.status_code == 401
    assert await status(engine, "/ready") == 200


async def relabel(engine: Engine, version: str, **more: Any) -> None:
    answer = await post_admin(engine, "/update_weight_version", new_version=version, **more)
    message = f"Weight version updated to {version}"
    assert (answer.status_code, answer.json()) == (200, {"success": True, "message": message, "new_version": version})


async def test_weight_version_changes_mid_stream(engine: Engine):
    tokens = 300  # time for the new label to arrive on a busy machine
    plain = await stream(engine, body(max_new=tokens))
    try:
        response = await stream(
            engine,
            body(max_new=tokens),
            on_frame=at_frame(6, lambda: relabel(engine, "rev-2", abort_all_requests=False)),
        )
        assert response.ids == plain.ids
        versions = [f["meta_info"]["weight_version"] for f in response.frames]
        assert (versions[0], versions[-1]) == (REVISION, "rev-2")
        old_span, new_span = response.last["meta_info"]["weight_versions"]
        assert old_span == {"version": REVISION, "start": 0, "end": new_span["start"]}
        assert new_span == {"version": "rev-2", "start": old_span["end"], "end": tokens}
        assert 5 <= old_span["end"] < tokens
        async with engine.client() as client:
            assert (await client.get("/model_info")).json()["weight_version"] == "rev-2"
            assert (await client.get("/server_info")).json()["weight_version"] == REVISION  # as it was started
        later = (await call(engine, body(max_new=2, stream=False))).json()["meta_info"]
        assert later["weight_versions"] == [{"version": "rev-2", "start": 0, "end": 2}]
    finally:
        await relabel(engine, REVISION)


async def test_weight_version_by_default_aborts_every_stream(engine: Engine):
    response = await stream(engine, body(max_new=1500), on_frame=at_frame(4, lambda: relabel(engine, REVISION)))
    assert response.finish == ABORTED
