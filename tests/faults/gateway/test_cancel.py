"""Cancel and migrate streams at any moment and at any gateway, and check that the engines become idle."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator

import aiohttp
import msgspec
import psutil
import pytest
import pytest_asyncio

from infctl.client.ops.intents import WrittenIntent
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import EventRecord, StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import IntentStatus
from infctl.store.stamp import now_ms
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.clusters.engine_load import is_idle
from tests.support.clusters.stream_intents import cancel_stream, migrate_group, migrate_stream

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1")
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000}}
LONG_TOKENS = 3000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("cluster"), tp=1, sim=SIM, **FAST_RESTART) as cluster:
        cluster.spawn(
            "gw2",
            [
                str(BIN / "infctl-gateway"), "--name", "gw2", "--state-dir", str(cluster.folder / "gw2"),
                "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0",
            ],
        )  # fmt: skip
        await until(lambda: "gateway.listening" in cluster.log("gw2"), 20, "the second gateway listens")
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    await shared.healthy("a", "b")
    for group in ("a", "b"):
        await until(lambda g=group: is_idle(shared, g), 10, f"{group} is idle")
    yield shared


def second_gateway_url(cluster: Cluster) -> str:
    (line,) = [line for line in cluster.log("gw2").splitlines() if "gateway.listening" in line]
    return str(json.loads(line)["url"])


async def start(
    cluster: Cluster, tokens: int = LONG_TOKENS, at: int = 5, group: str = "a", **more: object
) -> tuple[Seen, asyncio.Task[Seen]]:
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=tokens, **more), seen, group=group))
    await until(lambda: (seen.status and len(seen.ids) >= at) or task.done(), 20, f"{at} tokens")
    return seen, task


async def delete(url: str, stream: str) -> tuple[int, dict[str, object]]:
    async with aiohttp.ClientSession() as http, http.delete(f"{url}/v1/streams/{stream}") as answer:
        return answer.status, await answer.json()


async def wait_for_status(cluster: Cluster, written: WrittenIntent, gateway: str = "gw1") -> IntentStatus:
    async def read_status() -> IntentStatus | None:
        kv = await cluster.store.get(cluster.keys.intent_status(written.intent.intent, gateway))
        return decode(IntentStatus, kv.value) if kv else None

    status: IntentStatus = await until(read_status, 20, "the gateway's word")
    return status


async def assert_cancelled(cluster: Cluster, seen: Seen, task: asyncio.Task[Seen]) -> None:
    """The client has its typed end, the record says it, and the engines have nothing left."""
    await asyncio.wait_for(task, 45)
    assert seen.error is not None and seen.error["type"] == "cancelled" and not seen.done and seen.broken == []

    async def is_cancelled() -> bool:
        record = await cluster.stream(seen.stream)
        return record is not None and record.state == "CANCELLED"

    await until(is_cancelled, 20, "the record says CANCELLED")
    for group in ("a", "b"):
        await until(lambda g=group: is_idle(cluster, g), 20, f"{group} is idle")


@pytest.mark.parametrize("moment", ["prefill", "mid-stream"])
@pytest.mark.parametrize("where", ["its own gateway", "another gateway"])
async def test_a_delete_ends_the_stream_at_any_gateway(cluster: Cluster, where: str, moment: str) -> None:
    more = {"prompt": list(range(10, 40)) * 300} if moment == "prefill" else {}
    seen, task = await start(cluster, at=0 if moment == "prefill" else 10, **more)
    record = await until(lambda: cluster.stream(seen.stream), 20, "the record")
    assert record.owner == "gw1"
    url = cluster.url if where == "its own gateway" else second_gateway_url(cluster)
    status, reply = await delete(url, seen.stream)
    assert (status, reply["id"]) == (200, seen.stream) and reply["state"] in ("CANCELLING", "CANCELLED")
    await assert_cancelled(cluster, seen, task)
    assert (await delete(second_gateway_url(cluster), seen.stream))[0] == 200, "a second time it is no error"


async def test_delete_of_an_unknown_stream_is_404(cluster: Cluster) -> None:
    status, reply = await delete(second_gateway_url(cluster), "r" + "a" * 26)
    assert (status, reply["error"]["code"]) == (404, "not_found")  # type: ignore[index]


async def test_a_cancel_reaches_a_stream_that_is_moving(cluster: Cluster) -> None:
    """Its only other worker is frozen: the stream waits there for its first token when it is cancelled."""
    seen, task = await start(cluster)
    tree = await cluster.tree("b")
    for process in tree:
        process.suspend()
    try:
        await migrate_stream(cluster.store, cluster.keys, seen.stream, to="b")

        async def moving() -> bool:
            record = await cluster.stream(seen.stream)
            return record is not None and record.attempt >= 2  # more, where b was given up for frozen by now

        await until(moving, 20, "the stream is on its way")
        assert (await delete(cluster.url, seen.stream))[0] == 200
        await asyncio.wait_for(task, 45)
        assert seen.error is not None and seen.error["type"] == "cancelled"
    finally:
        for process in tree:
            with contextlib.suppress(psutil.NoSuchProcess):  # its daemon may have ended it by now
                process.resume()
    await cluster.ready("a", "b")
    for group in ("a", "b"):
        await until(lambda g=group: is_idle(cluster, g), 10, f"{group} is idle")


async def test_cancel_intent_is_executed_once_by_the_owner(cluster: Cluster) -> None:
    seen, task = await start(cluster)
    written = await cancel_stream(cluster.store, cluster.keys, seen.stream, reason="too long")
    intent_status = await wait_for_status(cluster, written)
    assert (intent_status.executor, intent_status.state, intent_status.outcome) == ("gateway/gw1", "done", "cancelled")
    record = await cluster.store.get(cluster.keys.stream(seen.stream))
    (status,) = (await cluster.store.range(cluster.keys.intent_statuses(written.intent.intent))).kvs
    assert decode(StreamRecord, record.value).state == "CANCELLED" and record.mod_revision < status.mod_revision
    await assert_cancelled(cluster, seen, task)
    statuses = await cluster.store.range(cluster.keys.intent_statuses(written.intent.intent))
    assert len(statuses.kvs) == 1, "no other gateway and no daemon said anything"
    assert statuses.kvs[0].lease != 0, "it fades"


async def test_stale_intent_expires(cluster: Cluster) -> None:
    seen, task = await start(cluster)
    written = await cancel_stream(cluster.store, cluster.keys, seen.stream)
    await wait_for_status(cluster, written)
    await asyncio.wait_for(task, 45)
    seen, task = await start(cluster)
    terms = {"terms": {seen.stream: 7}}
    target = f"stream/{seen.stream}"
    other = msgspec.structs.replace(written.intent, intent="iother", target=target, generation=7, parameters=terms)
    late = msgspec.structs.replace(
        written.intent, intent="ilate", target=target, generation=1, parameters={},
        not_after_ms=now_ms() - 2 * 86_400_000.0,
    )  # fmt: skip
    for intent in (other, late):
        await cluster.store.put(cluster.keys.intent(intent.intent), encode(intent))
        intent_status = await wait_for_status(cluster, WrittenIntent(intent, ("gw1",), 0))
        assert (intent_status.state, intent_status.outcome) == ("expired", "expired"), intent_status
    assert "2 d ago" in intent_status.message
    count = len(seen.ids)
    await until(lambda: len(seen.ids) > count + 5, 20, "the stream goes on")
    await delete(cluster.url, seen.stream)
    await assert_cancelled(cluster, seen, task)


async def test_operator_migration_keeps_the_answer(cluster: Cluster) -> None:
    whole = asyncio.create_task(watch(cluster.url, body(tokens=400), group="b"))
    seen, task = await start(cluster, 400, at=20)
    intent_status = await wait_for_status(
        cluster, await migrate_stream(cluster.store, cluster.keys, seen.stream, to="b")
    )
    assert (intent_status.outcome, intent_status.moved) == ("migrated", 1)
    expected, _ = await asyncio.gather(whole, task)
    assert (seen.error, seen.broken, seen.ids, seen.usage) == (None, [], expected.ids, expected.usage)
    record = await cluster.stream(seen.stream)
    assert record is not None and (record.group, record.migrations) == ("b", 0)


async def test_impossible_migration_is_refused(cluster: Cluster) -> None:
    seen, task = await start(cluster, watermark={"enabled": True})
    intent_status = await wait_for_status(cluster, await migrate_stream(cluster.store, cluster.keys, seen.stream))
    assert (intent_status.outcome, intent_status.message.split(":")[0]) == ("refused", "not-recoverable")
    movable, other = await start(cluster)
    intent_status = await wait_for_status(
        cluster, await migrate_stream(cluster.store, cluster.keys, movable.stream, to="a")
    )
    assert (intent_status.outcome, intent_status.message.split(":")[0]) == ("refused", "no-other-worker")
    for stream, reader in ((seen, task), (movable, other)):
        assert stream.error is None and not reader.done(), "a refused move touches nothing"
        await delete(cluster.url, stream.stream)
    for stream, reader in ((seen, task), (movable, other)):
        await assert_cancelled(cluster, stream, reader)


async def test_every_stream_of_a_group_is_moved_away(cluster: Cluster) -> None:
    whole = asyncio.create_task(watch(cluster.url, body(tokens=500), group="b"))
    streams = await asyncio.gather(*(start(cluster, 500) for _ in range(4)))
    written = await migrate_group(cluster.store, cluster.keys, "a")
    intent_status = await wait_for_status(cluster, written)
    assert (intent_status.outcome, intent_status.moved) == ("migrated", 4)
    assert (await wait_for_status(cluster, written, "gw2")).outcome == "unchanged"
    await until(lambda: is_idle(cluster, "a"), 20, "nothing of it is left on the engine")
    expected = await whole
    for seen, task in streams:
        await task
        assert (seen.error, seen.broken, seen.ids) == (None, [], expected.ids)


async def test_cancel_to_idle_time_is_published(cluster: Cluster) -> None:
    before = await idle_times(cluster)
    streams = [await start(cluster) for _ in range(3)]
    for seen, _ in streams:
        await delete(cluster.url, seen.stream)
    for seen, task in streams:
        await assert_cancelled(cluster, seen, task)

    async def measured() -> dict[str, float] | None:
        times = await idle_times(cluster)
        return times if times["count"] >= before["count"] + 3 and times["open"] == 0 else None

    times = await until(measured, 15, "the times are published")
    assert 0 < times["p50_ms"] <= times["p99_ms"] <= times["max_ms"] < 20_000
    assert times["orphan_alarms"] == before["orphan_alarms"] == 0


async def idle_times(cluster: Cluster) -> dict[str, float]:
    record = await cluster.read_record(cluster.keys.gateway("gw1"), GatewayRecord)
    assert isinstance(record, GatewayRecord)
    times: dict[str, float] = record.stats["cancel_to_idle"]
    return times


async def test_unclaimed_engine_work_raises_an_alarm(cluster: Cluster) -> None:
    """Somebody asks the engine past every gateway; a cancel beside it looks at the engine's count."""
    (endpoint,) = await cluster.ready("a")
    key = await cluster.store.get(cluster.keys.secret("a"))
    assert key
    headers = {"authorization": "Bearer " + json.loads(key.value)["api_key"]}
    sampling = {"max_new_tokens": 5000, "temperature": 0, "ignore_eos": True}
    request = {"input_ids": [5, 6, 7], "stream": True, "sampling_params": sampling}
    async with (
        aiohttp.ClientSession() as http,
        http.post(endpoint.url + "/generate", json=request, headers=headers) as foreign,
    ):
        assert foreign.status == 200
        seen, task = await start(cluster)
        await delete(cluster.url, seen.stream)
        await asyncio.wait_for(task, 45)

        async def alarmed() -> list[EventRecord]:
            return [e for e in await cluster.events("worker.orphans") if e.fields["launch"] == endpoint.launch]

        (alarm,) = await until(alarmed, 20, "the alarm")
        assert alarm.subject == "group/a" and alarm.fields["claimed"] == 0
        assert alarm.fields["requests"] in (1, 2), "this one, and a canary where one was on its way"
