"""Streams that wait for a slot, combined with takeovers, sessions, refusals, rollouts and the limit of streams."""

import asyncio
import itertools
import time
from datetime import UTC, datetime

import pytest
import pytest_asyncio

from infctl.client.state.read import read_prefixes
from infctl.store.codec import encode
from infctl.store.records.controller import PoolStatus
from infctl.view.dashboard.summary import summary_lines
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.fakes.scripted_engines import WORD, read_report, set_state, staged

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

MAX_STREAMS = 16
TOKENS = 10
numbers = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    async with staged(tmp_path_factory.mktemp("stage"), f"admission: {{maxStreams: {MAX_STREAMS}}}\n") as stage:
        yield stage


class Pool:
    """Engines with one slot, which hold a stream after its first token. A new model has no margin of slots yet."""

    def __init__(self, stage):
        self.stage = stage
        self.model = f"model{next(numbers)}"
        self.engines = []
        self.tasks = []

    async def add(self, file=None, **fields):
        engine = await self.stage.add(file, **{"model": self.model, "max_running": 1, "max_queued": 32, **fields})
        engine.hold(1)
        self.engines.append(engine)
        return engine

    async def send(self, count=1, *, url="", fields=None, **options):
        """Send requests in turn, each after the previous one has its status. `options` are `x-infctl-` headers."""
        headers = {f"x-infctl-{name}": value for name, value in options.items()}
        request = body(tokens=TOKENS, model=self.model) | (fields or {})
        streams = [Seen() for _ in range(count)]
        for seen in streams:
            seen.task = asyncio.create_task(watch(url or self.stage.cluster.url, request, seen, headers=headers))
            self.tasks.append(seen.task)
            await until(lambda seen=seen: seen.status, 30, "it has a status", every=0.002)
        return streams

    async def read_status(self):
        return await self.stage.cluster.get(self.stage.cluster.admin + "/v1/status")

    async def count_waiting(self):
        return (await self.read_status())["admission"]["waiting_for_slot"]

    async def finish(self, streams):
        for engine in self.engines:
            engine.flowing.set()
        await asyncio.gather(*(seen.task for seen in streams))
        assert [(seen.error, seen.text) for seen in streams] == [(None, WORD * TOKENS)] * len(streams)


@pytest_asyncio.fixture(loop_scope="module")
async def pool(stage):
    pool = Pool(stage)
    yield pool
    for task in pool.tasks:
        task.cancel()
    await asyncio.gather(*pool.tasks, return_exceptions=True)
    for engine in pool.engines:
        engine.flowing.set()

    async def is_empty():
        return not (await pool.read_status())["streams"]

    await until(is_empty, 30, "no stream is left")


async def wait_for_token(streams):
    await until(lambda: any(seen.ids for seen in streams), 30, "a stream has a token")


async def test_stream_limit_sheds_another_model(pool):
    await pool.add()
    await pool.add(model="other")
    flood = await pool.send(MAX_STREAMS)
    assert (await pool.send())[0].status == 503
    other = await pool.send(fields={"model": "other"})
    await pool.finish(flood[:-1] + other)
    assert flood[-1].error["type"] == "overloaded"


async def test_refused_choices_shed_nothing(pool):
    await pool.add()
    streams = await pool.send(MAX_STREAMS - 2, priority="interactive") + await pool.send(2, priority="batch")
    assert (await pool.send(fields={"n": 3}))[0].status == 503
    await pool.finish(streams)


async def test_a_request_is_shed_with_all_its_choices(pool):
    await pool.add()
    streams = await pool.send(MAX_STREAMS - 4)
    several = asyncio.create_task(pool.stage.post("/v1/completions", {"model": pool.model, "prompt": "a", "n": 4}))

    async def is_full():
        return await pool.count_waiting() == MAX_STREAMS - 1

    await until(is_full, 30, "its choices wait")
    streams += await pool.send(4, priority="interactive")
    assert (await several)[0] == 503
    await pool.finish(streams)


@pytest.mark.parametrize("seconds", [0, 12])
async def test_session_stays_until_its_queue_is_full(pool, seconds):
    engines = [await pool.add(max_queued=3) for _ in range(2)]
    streams = await pool.send(4, session="chat")
    await asyncio.sleep(seconds)
    assert await pool.count_waiting() == 3
    await pool.finish(streams + await pool.send(session="chat"))
    assert sorted(len(engine.generated) for engine in engines) == [1, 4]


async def test_waiting_session_moves_to_one_group(pool, stage):
    engines = [await pool.add() for _ in range(3)]
    streams = await pool.send(5, session="chat")
    await wait_for_token(streams)
    await set_state(stage, next(engine for engine in engines if engine.generated), "draining")
    await pool.finish(streams)
    assert sorted(len(engine.generated) for engine in engines)[0] == 0


async def test_operator_sees_waiting_streams(pool, stage):
    await pool.add()
    await pool.send(4)

    async def is_reported():
        return (await read_report(stage)).queued_by_model == {pool.model: 3}

    await until(is_reported, 30, "they are reported")
    assert "3 waiting for a slot" in (await stage.cluster.cli("describe", "gateway/gw1"))[1]
    snapshot = await read_prefixes(stage.cluster.store, stage.cluster.keys, ("gateways",))
    assert "1 running, 3 waiting for a slot, 0 queued" in str(summary_lines(snapshot, datetime.now(UTC), 200, 20))


@pytest.mark.parametrize("status", [200, 400, 404])
async def test_refusing_worker_neither_fails_nor_reorders_the_queue(pool, stage, status):
    await pool.add()
    running, *batch = await pool.send(6, priority="batch")
    refusing = await pool.add(publish=False)
    refusing.error_status = status
    await stage.publish(refusing)
    await until(lambda: len(refusing.generated) >= 2, 30, "it has refused waiting streams")
    await set_state(stage, refusing, "draining")
    interactive = await pool.send(priority="interactive")
    running.task.cancel()
    await wait_for_token(interactive + batch)
    assert interactive[0].ids
    await pool.finish(interactive + batch)


async def test_only_a_rejection_that_a_peer_accepts_counts(pool):
    first = await pool.add()
    second = await pool.add()
    first.error_status = second.error_status = 400
    for _ in range(4):
        status, answer = await pool.stage.post("/v1/completions", {"model": pool.model, "prompt": "a"})
        assert (status, answer["error"]["message"]) == (400, "No.")
        await asyncio.sleep(0.11)  # closer failures count as one
    assert len(first.generated) == len(second.generated) == 4
    assert first.record.launch not in (await pool.read_status())["resting"]

    async def is_circuit_open():
        await pool.finish(await pool.send())
        return first.record.launch in (await pool.read_status())["resting"]

    second.error_status = 0
    await until(is_circuit_open, 30, "the rejecting worker loses its traffic")


async def test_replay_passes_a_rejecting_worker(pool, stage):
    lost, rejecting, _ = [await pool.add() for _ in range(3)]
    rejecting.error_status = 400
    streams = await pool.send()
    await wait_for_token(streams)
    await stage.kill(lost)
    await until(lambda: rejecting.generated, 30, "the replay is rejected")
    await pool.finish(streams)


async def test_refused_long_prompts_need_no_replay_budget(pool):
    refusing, accepting = [await pool.add(context_length=200_000, max_running=8) for _ in range(2)]
    refusing.full = True
    accepting.hold()
    streams = []
    for token in (5, 6):
        streams += await pool.send(fields={"prompt": [token] * 120_000})
    await until(lambda: len(accepting.generated) == 2 or streams[1].error, 30, "the second is retried")
    await pool.finish(streams)


async def test_waiting_adapter_holds_up_nobody(pool):
    await pool.add(adapters=["sql"])
    plain = await pool.add()
    with_adapter = await pool.send(4, fields={"lora_path": "sql"}, priority="interactive")
    without = await pool.send()
    await wait_for_token(without)
    await pool.finish(with_adapter + without)
    assert len(plain.generated) == 1


@pytest.mark.parametrize("is_old_drained", [False, True])
async def test_waiting_streams_move_to_new_weights(pool, stage, is_old_drained):
    old = await pool.add()
    running, *waiting = await pool.send(8)
    new = await pool.add(stage.reversed, revision="new")
    await wait_for_token(waiting)
    if is_old_drained:
        await set_state(stage, old, "draining")
    new.flowing.set()
    await until(lambda: len(new.generated) >= 6, 30, "the new group has all but the old one's margin")
    await pool.finish([running, *waiting])


@pytest.mark.parametrize("slow_batch", [1, 8])
async def test_slow_group_keeps_its_traffic_only_on_trial(pool, stage, slow_batch):
    slow = await pool.add(template_hash="new", pool=pool.model, max_running=8)
    fast = await pool.add(template_hash="old", pool=pool.model, max_running=8)
    cached = {"prompt": [5] * 200, "max_tokens": 256}
    await pool.send(group=slow.record.group, fields=cached)
    await pool.send(group=fast.record.group)
    started_at = time.monotonic()

    async def report_steps():
        while True:
            seconds = time.monotonic() - started_at
            for engine, steps, batch in ((slow, seconds * 10, slow_batch), (fast, seconds * 50, 1)):
                tokens = steps * batch
                engine.loads[0]["decode_moments"] = [steps, tokens, seconds * 1e6, 0, batch * seconds * 1e6, tokens]
            await asyncio.sleep(0.02)

    async def gets_five_in_a_row(engine):
        for _ in range(5):
            sent = len(engine.generated)
            (seen,) = await pool.send(fields=cached)
            await wait_for_token([seen])
            seen.task.cancel()
            if not any(request["input_ids"] == cached["prompt"] for request in engine.generated[sent:]):
                return False
            await asyncio.sleep(0.02)
        return True

    pool.tasks.append(asyncio.create_task(report_steps()))
    await until(lambda: gets_five_in_a_row(fast), 30, "the slow group loses its traffic", every=0.2)
    await pool.send(3, group=fast.record.group)
    status = PoolStatus(pool=pool.model, state="progressing", target="new", stable="old", on_trial=True)
    await stage.cluster.store.put(stage.cluster.keys.pool_status(pool.model), encode(status))
    await until(lambda: gets_five_in_a_row(slow), 30, "it gets more than the share that a rollout moves", every=0.2)


async def test_taken_over_streams_keep_waiting(pool, stage):
    await pool.add()
    url, admin = await stage.cluster.spawn_gateway("gw2", "gw2", stage.command)

    async def is_routing():
        return (await stage.cluster.get(admin + "/v1/status"))["routable"]

    await until(is_routing, 30, "the second gateway routes")
    batch = await pool.send(6, url=url, priority="batch", resume="on", journal="sync")
    await wait_for_token(batch)
    await until(lambda: stage.cluster.stream(batch[-1].stream), 30, "all are recorded")
    stage.cluster.processes["gw2"].kill()
    await asyncio.gather(*pool.tasks, return_exceptions=True)
    for seen in batch:
        seen.status = 0
        seen.task = asyncio.create_task(come_back(stage.cluster.url, seen))
        await until(lambda seen=seen: seen.status, 30, "it is taken over")
    assert await pool.count_waiting() == 5
    await pool.finish(batch)


async def test_a_worker_that_refused_its_key_is_tested_again(pool):
    engine = await pool.add()
    engine.error_status = 401
    streams = await pool.send()
    await until(lambda: engine.generated, 30, "it has refused")
    engine.error_status = 0
    await pool.finish(streams)
