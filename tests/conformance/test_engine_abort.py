"""Aborts, live request ids and the queue."""

import asyncio
import time

import httpx

from tests.conformance.engines import MAX_QUEUED, MAX_RUNNING, Engine
from tests.conformance.streams import (
    ABORTED,
    CUT,
    Stream,
    abort,
    after,
    body,
    call,
    finish_of,
    fresh_rid,
    loads,
    quiet,
    stream,
    until,
)


async def test_abort_of_a_running_request_ends_its_stream_at_once(engine: Engine):
    rid = fresh_rid("ab")
    response = await stream(engine, body(rid, max_new=1500), on_frame=after(4, engine, rid))
    assert response.finish == ABORTED
    assert list(response.finish) == ["type", "message", "status_code", "err_type"]
    assert response.done
    assert 4 <= len(response.ids) < 1400
    assert response.last["meta_info"]["completion_tokens"] == len(response.ids)
    assert "prompt_tokens" in response.last["meta_info"]


async def test_abort_returns_partial_answer(engine: Engine):
    await quiet(engine)  # the load may still show the previous test's request
    rid = fresh_rid("abw")
    task = asyncio.create_task(call(engine, body(rid, max_new=1500, stream=False)))

    async def running() -> bool:
        return (await loads(engine))["num_running_reqs"] > 0

    await until(running, 10, "the request runs")
    await abort(engine, rid=rid)
    answer = await task
    assert answer.status_code == 200
    assert answer.json()["meta_info"]["finish_reason"] == ABORTED


async def test_abort_of_an_unknown_or_empty_rid_is_ignored(engine: Engine):
    rid = fresh_rid("un")

    async def on_frame(count: int) -> None:
        if count == 2:
            await abort(engine, rid=rid[:-1])  # a prefix of a live one, not live itself
            await abort(engine, rid="")
            await abort(engine, rid="never-seen")

    response = await stream(engine, body(rid, max_new=8), on_frame=on_frame)
    assert response.finish == {"type": "length", "length": 8}


async def test_abort_matches_by_prefix(engine: Engine):
    short = fresh_rid("pre")
    flows = asyncio.Event()

    async def begun(count: int) -> None:
        flows.set()

    async def on_frame(count: int) -> None:
        if count == 4:
            await flows.wait()
            await abort(engine, rid=short)

    first, second, other = await asyncio.gather(
        stream(engine, body(short, max_new=1500), on_frame=on_frame),
        stream(engine, body(short + "-1", max_new=1500), on_frame=begun),
        stream(engine, body(fresh_rid("zz"), max_new=12)),
    )
    assert first.finish == ABORTED
    assert second.finish == ABORTED
    assert other.finish["type"] == "length"


async def test_abort_all(engine: Engine):
    flows = asyncio.Event()

    async def begun(count: int) -> None:
        flows.set()

    async def on_frame(count: int) -> None:
        if count == 3:
            await flows.wait()
            await abort(engine, abort_all=True)

    first, second = await asyncio.gather(
        stream(engine, body(max_new=1500), on_frame=on_frame), stream(engine, body(max_new=1500), on_frame=begun)
    )
    assert first.finish == second.finish == ABORTED


async def test_client_that_leaves_is_aborted(engine: Engine):
    """Count tokens, not seconds: a request that is not aborted grows until it holds all the tokens it asked for."""
    tokens = 3000
    held = []

    async def running() -> bool:
        load = await loads(engine)
        held.append(load["num_used_tokens"])
        return load["num_running_reqs"] > 0

    async def stopped() -> bool:
        return not await running()

    await quiet(engine)
    client = asyncio.create_task(stream(engine, body(max_new=tokens)))
    await until(running, 10, "the request runs")
    client.cancel()
    await until(stopped, 60, "the request has stopped")
    assert 0 < max(held) < tokens / 2, "the engine kept generating after the client had left"


async def test_live_rid_is_refused(engine: Engine):
    rid = fresh_rid("dup")
    message = f"Duplicate request ID detected: {rid}"
    duplicates: list[httpx.Response] = []

    async def on_frame(count: int) -> None:
        if count == 2:
            duplicates.append(await call(engine, body(rid, max_new=2, stream=False)))
            await abort(engine, rid=rid)

    response = await stream(engine, body(rid, max_new=1500), on_frame=on_frame)
    assert duplicates[0].status_code == 400
    assert duplicates[0].json() == {"error": {"message": message}}
    assert response.finish == ABORTED
    again = await call(engine, body(rid, max_new=2, stream=False))
    assert finish_of(again.json()) == {"type": "length", "length": 2}


async def test_stream_end_aborts_its_rid_later(engine: Engine):
    """The end of any stream aborts its rid two seconds later, whoever has it then: never use a rid twice."""
    rid = fresh_rid("dup")
    expected = {"message": f"Duplicate request ID detected: {rid}", "type": "invalid_request_error"}
    duplicates: list[Stream] = []
    sent_at: list[float] = []

    async def on_frame(count: int) -> None:
        if count == 2:
            sent_at.append(time.monotonic())  # before its end, which we may see late
            duplicates.append(await stream(engine, body(rid, max_new=2)))

    response = await stream(engine, body(rid, max_new=1500), on_frame=on_frame)
    (second,) = duplicates
    assert second.status == 200
    assert second.frames == [{"error": {**expected, "code": 400, "retryable": False}}]
    assert second.done
    assert response.finish == ABORTED
    assert response.ended - sent_at[0] > 1.9


async def test_queue_full_and_abort_while_waiting(engine: Engine):
    await quiet(engine)
    running = [asyncio.create_task(stream(engine, body(max_new=1500))) for _ in range(MAX_RUNNING)]

    async def busy() -> bool:
        return (await loads(engine))["num_running_reqs"] == MAX_RUNNING

    await until(busy, 20, "the batch is full")
    names = [fresh_rid("wait") for _ in range(MAX_QUEUED)]
    waiting = [asyncio.create_task(stream(engine, body(rid, max_new=2))) for rid in names]

    async def queued() -> bool:
        return (await loads(engine))["num_waiting_reqs"] == MAX_QUEUED

    await until(queued, 20, "the queue is full")
    full = await stream(engine, body(max_new=2))
    whole = await call(engine, body(max_new=2, stream=False))
    await abort(engine, rid=names[0])
    cut = await waiting[0]
    await abort(engine, abort_all=True)
    await asyncio.gather(*running, *waiting)

    assert full.status == 200
    assert full.finish == {"type": "abort", "status_code": 503, "message": "The request queue is full."}
    assert list(full.last["meta_info"]) == CUT
    assert full.last["output_ids"] == []
    assert full.done
    assert whole.status_code == 503
    message = "The request queue is full."
    assert whole.json() == {"object": "error", "message": message, "type": "503", "param": None, "code": 503}
    assert cut.finish == {"type": "abort", "message": "Abort in waiting queue"}
    assert list(cut.last["meta_info"]) == CUT
    assert cut.done
