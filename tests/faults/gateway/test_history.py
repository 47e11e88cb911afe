"""An operator's questions about past requests: where their time went, and who used what."""

import asyncio
import json
import time

import pytest

from infctl.ports.store import Delete
from tests.cli.schemas import shipped
from tests.faults.gateway.gateway_processes import is_routing, kill, wait_until_journalled
from tests.support.clients.stream_client import Seen, body, come_back, until, watch

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.asyncio(loop_scope="module")]

PROMPT = [300, 301, 302]
CHAT = {"messages": [{"role": "user", "content": "secret prompt"}], "max_tokens": 4}
WRITTEN_SECONDS = 1.0


async def read_items(stage, schema, *words):
    code, out, err = await stage.cluster.cli(*words, "-o", "json")
    assert code == 0, err
    shipped(schema).validate(json.loads(out))
    return json.loads(out)["items"]


async def explain(stage, name):
    """Return the page and the request."""
    await asyncio.sleep(WRITTEN_SECONDS)
    (item,) = await read_items(stage, "explanations.json", "explain", f"stream/{name}")
    return (await stage.cluster.cli("explain", f"stream/{name}"))[1], item["status"]["request"]


async def start_stream(url, **headers):
    response = Seen()
    task = asyncio.create_task(watch(url, body(PROMPT, 10), response, headers=headers))
    await until(lambda: len(response.ids) == 2, 30, "two tokens")
    return response, task


async def begin_minute():
    """Return a time before which all requests of earlier tests have started."""
    await asyncio.sleep(61 - time.time() % 60)
    return time.strftime("%H:%M", time.localtime(time.time()))


@pytest.mark.parametrize(("queue", "queued"), [("slotSeconds", 8), ("admissionSeconds", 1)])
async def test_the_third_of_three_waited_behind_two_others(stage, queue, queued):
    wait = 24 if queued > 1 else 1.5
    engine = await stage.add(max_running=1, max_queued=queued)
    engine.hold(after=2)
    since = await begin_minute()
    _, first = await start_stream(stage.cluster.url)
    second = asyncio.create_task(watch(stage.cluster.url, body(PROMPT, 10)))
    await asyncio.sleep(0.1)
    third = asyncio.create_task(watch(stage.cluster.url, body(PROMPT, 10)))
    await asyncio.sleep(wait)
    engine.flowing.set()
    *_, response = await asyncio.gather(first, second, third)
    assert response.status == 200, response.error
    page, request = await explain(stage, response.stream)
    assert "in the gateway's queue, behind 2 other requests" in page
    assert request["times"][queue] == pytest.approx(wait, abs=0.2)
    assert sum(request["times"].values()) == pytest.approx(request["durationSeconds"])
    slowest = await read_items(stage, "requests.json", "streams", "ls", "--since", since, "--sort-by", "ttft")
    ttfts = [item["status"]["ttftSeconds"] for item in slowest]
    assert len(ttfts) == 3 and ttfts == sorted(ttfts, reverse=True) and ttfts[0] >= wait


async def test_a_silent_worker_counts_as_recovery_and_is_explained_without_etcd_records(stage):
    first = await stage.add()
    first.hold(after=2)
    response, task = await start_stream(stage.cluster.url)
    await stage.add()
    await asyncio.sleep(5)
    await stage.kill(first)
    await task
    await asyncio.sleep(WRITTEN_SECONDS)
    keys = stage.cluster.keys
    await stage.cluster.store.txn([], [Delete(prefix, prefix=True) for prefix in (keys.streams, keys.events)])
    page, request = await explain(stage, response.stream)
    assert request["times"]["recoverySeconds"] > 5 > 1 > request["times"]["decodeSeconds"]
    assert "stream.migrating" in page and "Migrations, oldest first" in page
    assert (await stage.cluster.cli("streams", "show", response.stream))[1].startswith(f"stream/{response.stream}")
    assert "stream.resumed" in (await stage.cluster.cli("events", "--since", "2d"))[1]
    assert "stream.resumed" not in (await stage.cluster.cli("events"))[1]


async def test_found_by_every_id_that_a_client_saw(stage):
    await stage.add()
    requests = (
        ("/v1/chat/completions", CHAT | {"n": 2}),
        ("/v1/completions", {"prompt": PROMPT, "max_tokens": 4}),
        ("/v1/completions", {"prompt": PROMPT, "max_tokens": 4, "rid": "secret Job#7"}),
        ("/v1/messages", CHAT),
        ("/v1/responses", {"input": "secret", "max_output_tokens": 16}),
        ("/generate", {"input_ids": PROMPT, "sampling_params": {"max_new_tokens": 4}}),
    )
    names = []
    for path, request in requests:
        _, answer = await stage.post(path, request)
        names += [answer.get("meta_info", answer)["id"], *(item["id"] for item in answer.get("output", ()))]
    await asyncio.sleep(WRITTEN_SECONDS)
    assert len(names) == 7
    for name in names:
        for words in (("streams", "show", name), ("explain", f"stream/{name}")):
            code, out, err = await stage.cluster.cli(*words)
            assert code == 0 and "COMPLETED" in out, err
    assert not any(b"secret" in path.read_bytes() for path in stage.cluster.folder.glob("gateway/history*"))


async def test_requests_of_a_killed_gateway_count_once(stage):
    cluster = stage.cluster
    engine = await stage.add()
    since = await begin_minute()

    async def start_second_gateway():
        cluster.gateway_flags = ["--state-dir", str(cluster.folder / "second")]
        url, admin = await cluster.spawn_gateway("gw2", "gw2", stage.command)
        await until(lambda: is_routing(cluster, admin), 30, "the second gateway is ready")
        return url

    url = await start_second_gateway()
    engine.hold(after=2)
    resumed, resumed_task = await start_stream(url, **{"x-infctl-resume": "on"})
    _, cut_task = await start_stream(url)
    await wait_until_journalled(cluster, "gw2")
    await asyncio.sleep(11)
    kill(cluster, "gw2")
    await asyncio.gather(resumed_task, cut_task, return_exceptions=True)
    engine.flowing.set()
    assert (await come_back(cluster.url, resumed)).finish == "length"
    for seconds in (0, 65):  # while etcd has its record, and after that
        await asyncio.sleep(seconds)
        code, _, err = await cluster.cli("usage", "--since", since)
        assert code == 7 and "the history of gateway/gw2 is missing" in err

    await start_second_gateway()
    (item,) = await read_items(stage, "usage.json", "usage", "--since", since, "--by", "model")
    assert [item["status"][field] for field in ("requests", "failed", "cut", "outputTokens")] == [2, 1, 1, 10 + 2]
    _, table, notes = await cluster.cli("usage", "--since", since)
    assert " 12+ " in table and "gateway/gw2 was killed" in notes
    _, request = await explain(stage, resumed.stream)
    assert (request["gateway"], request["lowerBound"]) == ("gw1", False)
    assert request["ttftSeconds"] < 1 < request["durationSeconds"]
