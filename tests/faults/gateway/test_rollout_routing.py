"""A gateway's part in rollouts, without a controller: spares, canaries, the last old group, and its load report."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.records.controller import PoolStatus, RoleStatus
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.fakes.scripted_engines import WORD, Engine, Stage, read_report, set_state, staged

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stage]:
    async with staged(tmp_path_factory.mktemp("stage"), "admission: {queueSeconds: 120}\n") as stage:
        yield stage


@pytest_asyncio.fixture(loop_scope="module")
async def stage(shared: Stage) -> AsyncIterator[Stage]:
    yield shared
    await shared.clear()
    await shared.cluster.store.txn([], [Delete(shared.cluster.keys.pool_status("p"))])


async def replicas(stage: Stage, desired: int, spares: int) -> list[Engine]:
    """Return the replicas, followed by their spares. The spares' names come first, which would win them every tie."""
    engines = [await stage.add(template_hash="t") for _ in range(spares + desired)]
    role = RoleStatus(desired=desired, spares=[engine.record.group for engine in engines[:spares]])
    status = PoolStatus(pool="p", state="complete", roles={"unified": role})
    await stage.cluster.store.put(stage.cluster.keys.pool_status("p"), encode(status))
    await until(lambda: role.spares[0] in str(json.loads(snapshot(stage)).get("spares")), 60, "the gateway knows them")
    return engines[spares:] + engines[:spares]


def snapshot(stage: Stage) -> str:
    file = stage.cluster.folder / "gateway" / "gw1.snapshot.json"
    return file.read_text() if file.exists() else "{}"


async def begin(stage: Stage, engine: Engine, after: int = 3) -> tuple[Seen, asyncio.Task[Seen]]:
    engine.hold(after)
    seen = Seen()
    before = len(engine.generated)
    task = asyncio.create_task(watch(stage.cluster.url, body(tokens=10), seen, engine.record.group))
    await until(lambda: len(engine.generated) > before and len(seen.ids) == after, 60, "it has begun")
    return seen, task


async def spread(stage: Stage, engines: list[Engine], url: str = "") -> list[int]:
    """Send six requests that overlap, and return how many each engine got."""
    before = [len(engine.generated) for engine in engines]
    for engine in engines:
        engine.hold()
    tasks = [asyncio.create_task(watch(url or stage.cluster.url, body(tokens=2))) for _ in range(6)]
    await until(lambda: sum(len(engine.generated) for engine in engines) == sum(before) + 6, 60, "all are dispatched")
    for engine in engines:
        engine.flowing.set()
    assert [seen.text for seen in await asyncio.gather(*tasks)] == [WORD * 2] * 6
    return [len(engine.generated) - earlier for engine, earlier in zip(engines, before, strict=True)]


async def test_one_spare_serves_for_each_replica_that_cannot(stage: Stage) -> None:
    engines = first, second, _, _ = await replicas(stage, 2, spares=2)
    assert await spread(stage, engines) == [3, 3, 0, 0]
    await set_state(stage, first, "suspect")
    assert await spread(stage, engines) == [0, 3, 3, 0]
    await set_state(stage, second, "draining")
    assert await spread(stage, engines) == [0, 0, 3, 3]
    await set_state(stage, first, "ready")
    await set_state(stage, second, "ready")
    assert await spread(stage, engines) == [3, 3, 0, 0]


async def test_a_spare_continues_the_streams_of_a_failed_group(stage: Stage) -> None:
    only, spare = await replicas(stage, 1, spares=1)
    seen, task = await begin(stage, only)
    await stage.kill(only)
    await task
    assert (seen.text, seen.error, len(spare.generated)) == (WORD * 10, None, 1)


async def test_a_gateway_that_starts_without_etcd_knows_the_spares(stage: Stage) -> None:
    engines = await replicas(stage, 1, spares=1)
    copy = stage.cluster.folder / "gateway" / "gw2.snapshot.json"
    copy.touch(0o600)
    copy.write_text(snapshot(stage))
    no_store = ["--endpoints", f"127.0.0.1:{engines[0].server.port}"]  # answers, but is no etcd
    url, admin = await stage.cluster.spawn_gateway("gw2", "gw2", [*stage.command, *no_store])

    async def routes() -> bool:
        return len((await stage.cluster.get(admin + "/v1/status"))["routable"]) == 2

    await until(routes, 60, "it has probed both")
    assert await spread(stage, engines, url) == [6, 0]
    stage.cluster.processes["gw2"].kill()
    stage.cluster.processes["gw2"].wait(60)


@pytest.mark.parametrize("new", [{"revision": "new"}, {}], ids=["weights", "arguments"])
async def test_a_canary_gets_its_share_whatever_the_caches_hold(stage: Stage, new: dict[str, Any]) -> None:
    request = {"prompt": [5] * 200, "max_tokens": 1}
    for _ in range(2):
        await stage.add(template_hash="old")
    await stage.post("/v1/completions", request)
    canary = await stage.add(template_hash="new", **new)
    status = PoolStatus(pool="p", state="progressing", target="new", stable="old", on_trial=True)
    await stage.cluster.store.put(stage.cluster.keys.pool_status("p"), encode(status))
    await until(lambda: canary.generated, 60, "the first probe")
    for _ in range(60):
        assert (await stage.post("/v1/completions", request))[0] == 200
        await asyncio.sleep(0.02)  # moves are spaced by the time of their prefill
    assert 15 <= sum(sent["input_ids"] == request["prompt"] for sent in canary.generated) <= 25


async def test_last_old_group_hands_its_queue_to_the_new_revision(stage: Stage) -> None:
    old = await stage.add(max_running=1, max_queued=0)
    seen, running = await begin(stage, old)
    queued = asyncio.create_task(stage.post("/v1/completions", {"prompt": "a", "max_tokens": 2}))

    async def waits() -> bool:
        return (await read_report(stage)).queued_by_model == {"tiny": 1}

    await until(waits, 60, "it is queued")
    await stage.publish(old, hand_over_at="2020-01-01T00:00:00Z")
    await set_state(stage, old, "draining")
    new = await stage.add(stage.reversed, revision="new")
    assert (await queued)[1]["choices"][0]["text"] == WORD * 2
    old.flowing.set()
    await running
    assert (seen.text, seen.error, len(new.generated)) == (WORD * 10, None, 1)


async def test_drain_during_a_render_serves_the_chat(stage: Stage) -> None:
    old = await stage.add()
    old.rendering.clear()
    messages = [{"role": "user", "content": "a"}]
    chat = asyncio.create_task(stage.post("/v1/chat/completions", {"messages": messages, "max_tokens": 2}))
    await until(lambda: old.rendered, 60, "it is being rendered")
    await stage.add(stage.reversed, revision="new")
    await set_state(stage, old, "draining")
    old.rendering.set()
    assert (await chat)[1]["choices"][0]["message"]["content"] == WORD * 2 and not old.generated


async def test_draining_group_still_parses_its_output(stage: Stage) -> None:
    old = await stage.add(reasoning_parser="known-only-to-sglang")
    old.hold(1)
    messages = [{"role": "user", "content": "a"}]
    chat = asyncio.create_task(stage.post("/v1/chat/completions", {"messages": messages, "max_tokens": 2}))
    await until(lambda: old.generated, 60, "it runs")
    await stage.add(stage.reversed, revision="new")
    await set_state(stage, old, "draining")
    old.flowing.set()
    assert (await chat)[1]["choices"][0]["message"]["reasoning_content"].strip() == (WORD * 2).strip()


async def test_the_load_report_counts_only_a_workers_own_failures(stage: Stage) -> None:
    broken, refusing, good = [await stage.add() for _ in range(3)]
    broken.fails = refusing.refuses = True
    await watch(stage.cluster.url, body(tokens=2), group=refusing.record.group)
    refusing.refuses = False
    refusing.full = True
    assert (await watch(stage.cluster.url, body(tokens=2))).text == WORD * 2
    _, task = await begin(stage, good, 0)

    async def reported() -> bool:
        launches = (await read_report(stage)).launches
        loads = [launches.get(engine.record.launch) for engine in (broken, refusing, good)]
        counts = [load and (load.attempts, load.failures, load.waiting, load.kv_usage) for load in loads]
        return counts == [(1, 1, 0, None), (2, 0, 0, None), (1, 0, 1, 0.25)]

    await until(reported, 60, "the report has the attempts")
    good.flowing.set()
    await task


async def test_a_load_that_arrives_after_the_last_stream_is_not_reported(stage: Stage) -> None:
    engine = await stage.add()
    engine.reporting.clear()
    _, task = await begin(stage, engine)
    await until(lambda: engine.polls, 60, "its load is polled")
    engine.flowing.set()
    await task
    engine.reporting.set()
    for _ in range(2):  # the second report is certain to be newer than the load
        await set_state(stage, engine, "ready")
    load = (await read_report(stage)).launches[engine.record.launch]
    assert (load.attempts, load.kv_usage) == (1, None)
