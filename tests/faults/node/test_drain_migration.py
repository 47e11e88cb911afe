"""A drain migrates running streams before it stops the engine, and clients see one uninterrupted stream."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import decode
from infctl.store.intent_records import Intent, IntentStatus
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.lenient_timers import lenient_timers

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

TOKEN_S = 0.02
SIM = ("--sim-decode-seconds", str(TOKEN_S), "--sim-load-seconds", "0.1")
SPEC = {
    "restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000},
    "drain": {"handOverSeconds": 2.0, "deadlineSeconds": 60.0, "killGraceSeconds": 2.0},
}
STREAMS = 20


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, ("a", "b", "c"), tp=1, sim=SIM, **lenient_timers(folder), **SPEC) as made:
        yield made


async def began(cluster: Cluster, tokens: int, count: int = 1, **more: object) -> list[tuple[Seen, asyncio.Task[Seen]]]:
    """Streams on `a` that have all said something."""
    found = []
    for _ in range(count):
        seen = Seen()
        found.append((seen, asyncio.create_task(watch(cluster.url, body(tokens=tokens, **more), seen, group="a"))))
    await until(lambda: all(len(seen.ids) >= 5 or task.done() for seen, task in found), 30, "every stream speaks")
    return found


async def last_word(cluster: Cluster) -> IntentStatus:
    """Of the last drain: an undrain beside it may have its own word later."""
    listed = (await cluster.store.range(cluster.keys.intents)).kvs
    intents = [decode(Intent, kv.value) for kv in listed if len(cluster.keys.parts(kv.key)) == 2]
    drains = [cluster.keys.intent_statuses(i.intent) for i in intents if i.kind == IntentKind.DRAIN]
    words = [kv for kv in listed if kv.key.startswith(tuple(drains))]
    return decode(IntentStatus, max(words, key=lambda kv: kv.mod_revision).value)


async def back(cluster: Cluster) -> None:
    code, _, err = await cluster.cli("undrain", "group/a", timeout=40)
    assert code == 0, err
    await cluster.ready("a", "b", "c")


async def test_twenty_streams_go_on_elsewhere_and_the_group_is_empty_before_it_is_stopped(cluster: Cluster) -> None:
    tokens = 200 + await cluster.outlasts(2, TOKEN_S)
    expected = await watch(cluster.url, body(tokens=tokens), group="b")
    (before,) = await cluster.ready("a")
    streams = await began(cluster, tokens, STREAMS)

    code, _, err = await cluster.cli("drain", "group/a", "--yes", "--deadline", "60s", timeout=60)

    assert code == 0, err
    word = await last_word(cluster)
    assert (word.outcome, word.moved, word.cut) == ("drained", STREAMS, 0)
    for seen, task in streams:
        await task
        assert (seen.error, seen.broken, seen.ids, seen.usage) == (None, [], expected.ids, expected.usage)
        assert len(seen.response_ids) == 1 and seen.done
    records = [await cluster.stream(seen.stream) for seen, _ in streams]
    assert all(r is not None and r.migrations == 0 and r.attempt == 2 for r in records), "a planned move spends nothing"
    elsewhere = [r.group for r in records if r is not None]
    assert set(elsewhere) == {"b", "c"} and min(map(elsewhere.count, elsewhere)) >= 7, "the survivors share them"

    async def moving() -> int:
        count = sum(e.fields["launch"] == before.launch for e in await cluster.events("stream.moving"))
        return count if count >= STREAMS else 0

    assert await until(moving, 20, "the gateway has told of all of them") == STREAMS
    (notice,) = [f for f in await cluster.faults() if f.launch == before.launch]
    last_resumed = max(e.fields["at_ms"] for e in await cluster.events("stream.resumed"))
    assert last_resumed < notice.at_ms, "every stream spoke elsewhere before the stop"
    await back(cluster)


async def test_a_stream_that_cannot_be_continued_is_cut_at_the_deadline_with_the_right_error(cluster: Cluster) -> None:
    ((bound, task),) = await began(cluster, 4000, watermark={"enabled": True})
    tokens = 200 + await cluster.outlasts(2, TOKEN_S)
    ((free, other),) = await began(cluster, tokens)

    code, _, err = await cluster.cli("drain", "group/a", "--yes", "--deadline", "8s", timeout=60)

    assert code == 7, err
    word = await last_word(cluster)
    assert (word.outcome, word.moved, word.cut) == ("drained", 1, 1)
    await task
    assert bound.error is not None
    assert (bound.error["type"], bound.error["retryable"]) == ("not_recoverable", True)
    assert re.search("drained", bound.error["message"]) and not bound.done and bound.broken == []
    await other
    assert free.error is None and len(free.ids) == tokens and free.broken == []
    await back(cluster)


async def test_a_drain_that_is_taken_back_after_its_hand_over_has_cut_nothing(cluster: Cluster) -> None:
    tokens = 300 + await cluster.outlasts(4, TOKEN_S)
    ((bound, task),) = await began(cluster, tokens, watermark={"enabled": True})
    drain = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", "--deadline", "60s", timeout=90))
    await until(lambda: handed_over(cluster), 20, "the endpoint says that its streams are wanted elsewhere")
    await back(cluster)
    code, out, err = await drain
    # the plan may have feared for it
    assert code == 1 and "cut" not in out and "StreamsCut" not in err, (out, err)
    await task
    assert bound.error is None and len(bound.ids) == tokens and bound.broken == []
    endpoint = await cluster.endpoint("a")
    assert endpoint is not None and endpoint.hand_over_at == ""


async def handed_over(cluster: Cluster) -> bool:
    endpoint = await cluster.endpoint("a")
    return endpoint is not None and endpoint.hand_over_at != ""


async def test_what_nobody_could_take_goes_as_soon_as_somebody_is_there(cluster: Cluster) -> None:
    """`b` and `c` are stopped while `a` hands over; the stream stays, and leaves when one of them is back."""
    for group in ("b", "c"):
        code, _, err = await cluster.cli("drain", f"group/{group}", "--yes", "--allow-below-min", timeout=40)
        assert code == 0, err
    tokens = 500 + await cluster.outlasts(3, TOKEN_S)
    ((seen, task),) = await began(cluster, tokens)
    drain = asyncio.create_task(
        cluster.cli("drain", "group/a", "--yes", "--allow-below-min", "--deadline", "60s", timeout=90)
    )

    await until(lambda: handed_over(cluster), 20, "the endpoint says that its streams are wanted elsewhere")
    await asyncio.sleep(0.3)
    assert not drain.done() and not task.done() and seen.broken == []
    code, _, err = await cluster.cli("undrain", "group/b", timeout=40)
    assert code == 0, err
    code, _, err = await drain
    assert code == 0, err
    assert (await last_word(cluster)).moved == 1
    await task
    assert seen.error is None and len(seen.ids) == tokens and seen.broken == []
