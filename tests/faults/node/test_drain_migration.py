"""A drain migrates running streams before it stops the engine, and clients see one uninterrupted stream."""

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import decode
from infctl.store.records.intents import Intent, IntentStatus
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

TOKEN_S = 0.02
SIM = ("--sim-decode-seconds", str(TOKEN_S), "--sim-load-seconds", "0.1")
SPEC = {
    "drain": {"handOverSeconds": 2.0, "deadlineSeconds": 60.0, "killGraceSeconds": 2.0},
}
STREAMS = 20


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, ("a", "b", "c"), tp=1, sim=SIM, **SPEC) as cluster:
        yield cluster


async def start_streams(
    cluster: Cluster, tokens: int, count: int = 1, **fields: object
) -> list[tuple[Seen, asyncio.Task[Seen]]]:
    """Streams on `a` that have all said something."""
    streams = []
    for _ in range(count):
        output = Seen()
        streams.append(
            (output, asyncio.create_task(watch(cluster.url, body(tokens=tokens, **fields), output, group="a")))
        )
    await until(lambda: all(len(output.ids) >= 5 or task.done() for output, task in streams), 30, "every stream speaks")
    return streams


async def read_drain_status(cluster: Cluster) -> IntentStatus:
    """Of the last drain: an undrain beside it may have its own word later."""
    kvs = (await cluster.store.range(cluster.keys.intents)).kvs
    intents = [decode(Intent, kv.value) for kv in kvs if len(cluster.keys.parts(kv.key)) == 2]
    drains = [cluster.keys.intent_statuses(i.intent) for i in intents if i.kind == IntentKind.DRAIN]
    statuses = [kv for kv in kvs if kv.key.startswith(tuple(drains))]
    return decode(IntentStatus, max(statuses, key=lambda kv: kv.mod_revision).value)


async def undrain(cluster: Cluster) -> None:
    code, _, err = await cluster.cli("undrain", "group/a", timeout=40)
    assert code == 0, err
    await cluster.ready("a", "b", "c")


async def test_drain_migrates_streams_before_stop(cluster: Cluster) -> None:
    tokens = 200 + await cluster.outlasts(2, TOKEN_S)
    expected = await watch(cluster.url, body(tokens=tokens), group="b")
    (before,) = await cluster.ready("a")
    streams = await start_streams(cluster, tokens, STREAMS)

    code, _, err = await cluster.cli("drain", "group/a", "--yes", "--deadline", "60s", timeout=60)

    assert code == 0, err
    status = await read_drain_status(cluster)
    assert (status.outcome, status.moved, status.cut) == ("drained", STREAMS, 0)
    for output, task in streams:
        await task
        assert (output.error, output.broken, output.ids, output.usage) == (None, [], expected.ids, expected.usage)
        assert len(output.response_ids) == 1 and output.done
    records = [await cluster.stream(output.stream) for output, _ in streams]
    assert all(r is not None and r.migrations == 0 and r.attempt == 2 for r in records), "a planned move spends nothing"
    elsewhere = [r.group for r in records if r is not None]
    assert set(elsewhere) == {"b", "c"} and min(map(elsewhere.count, elsewhere)) >= 7, "the survivors share them"

    async def count_moving() -> int:
        count = sum(e.fields["launch"] == before.launch for e in await cluster.events("stream.moving"))
        return count if count >= STREAMS else 0

    assert await until(count_moving, 20, "the gateway has told of all of them") == STREAMS
    (notice,) = [f for f in await cluster.faults() if f.launch == before.launch]
    last_resumed = max(e.fields["at_ms"] for e in await cluster.events("stream.resumed"))
    assert last_resumed < notice.at_ms, "every stream spoke elsewhere before the stop"
    await undrain(cluster)


async def test_unmovable_stream_is_cut_at_deadline(cluster: Cluster) -> None:
    ((pinned, task),) = await start_streams(cluster, 4000, watermark={"enabled": True})
    tokens = 200 + await cluster.outlasts(2, TOKEN_S)
    ((movable, other),) = await start_streams(cluster, tokens)

    code, _, err = await cluster.cli("drain", "group/a", "--yes", "--deadline", "8s", timeout=60)

    assert code == 7, err
    status = await read_drain_status(cluster)
    assert (status.outcome, status.moved, status.cut) == ("drained", 1, 1)
    await task
    assert pinned.error is not None
    assert (pinned.error["type"], pinned.error["retryable"]) == ("not_recoverable", True)
    assert re.search("drained", pinned.error["message"]) and not pinned.done and pinned.broken == []
    await other
    assert movable.error is None and len(movable.ids) == tokens and movable.broken == []
    await undrain(cluster)


async def test_undrain_after_hand_over_cuts_nothing(cluster: Cluster) -> None:
    tokens = 300 + await cluster.outlasts(4, TOKEN_S)
    ((pinned, task),) = await start_streams(cluster, tokens, watermark={"enabled": True})
    drain = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", "--deadline", "60s", timeout=90))
    await until(lambda: is_handed_over(cluster), 20, "the endpoint says that its streams are wanted elsewhere")
    await undrain(cluster)
    code, out, err = await drain
    # the plan may have feared for it
    assert code == 1 and "cut" not in out and "StreamsCut" not in err, (out, err)
    await task
    assert pinned.error is None and len(pinned.ids) == tokens and pinned.broken == []
    endpoint = await cluster.endpoint("a")
    assert endpoint is not None and endpoint.hand_over_at == ""


async def is_handed_over(cluster: Cluster) -> bool:
    endpoint = await cluster.endpoint("a")
    return endpoint is not None and endpoint.hand_over_at != ""


async def test_stream_migrates_once_a_group_returns(cluster: Cluster) -> None:
    """`b` and `c` are stopped while `a` hands over; the stream stays, and leaves when one of them is back."""
    for group in ("b", "c"):
        code, _, err = await cluster.cli("drain", f"group/{group}", "--yes", "--allow-below-min", timeout=40)
        assert code == 0, err
    tokens = 500 + await cluster.outlasts(3, TOKEN_S)
    ((output, task),) = await start_streams(cluster, tokens)
    drain = asyncio.create_task(
        cluster.cli("drain", "group/a", "--yes", "--allow-below-min", "--deadline", "60s", timeout=90)
    )

    await until(lambda: is_handed_over(cluster), 20, "the endpoint says that its streams are wanted elsewhere")
    await asyncio.sleep(0.3)
    assert not drain.done() and not task.done() and output.broken == []
    code, _, err = await cluster.cli("undrain", "group/b", timeout=40)
    assert code == 0, err
    code, _, err = await drain
    assert code == 0, err
    assert (await read_drain_status(cluster)).moved == 1
    await task
    assert output.error is None and len(output.ids) == tokens and output.broken == []
