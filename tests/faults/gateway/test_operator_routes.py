"""Metrics, flushing and aborts through a gateway with two workers and keys, beside one without keys."""

import asyncio
import contextlib

import httpx
import psutil
import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from tests.faults.gateway.gateway_processes import Service
from tests.support.clients.openai_load import HELD_AT, LONG, engines
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.api_keys import write_keys_file

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def edge(tmp_path_factory):
    async with engines(tmp_path_factory.mktemp("operator"), "--enable-metrics") as sims:
        service = Service(sims, "edge")
        keys = ({"name": name, "key": name, "operator": name == "ops"} for name in ("ann", "bob", "cat", "ops"))
        await service.start("--keys-file", str(write_keys_file(sims.cluster.folder, *keys)), "--anonymous")
        await service.wait_for_workers()
        yield service


@pytest_asyncio.fixture(loop_scope="module")
async def held(edge):
    await edge.sims.hold()
    yield
    await edge.sims.hold(0)


async def call(url, key="", json=None, method="POST"):
    """Use a new connection, which either worker may get."""
    async with httpx.AsyncClient(timeout=120, trust_env=False, verify=False) as http:
        return await http.request(method, url, json=json, headers={"x-api-key": key})


async def abort(url, key, **fields):
    async def send():
        response = await call(f"{url}/abort_request", key, fields)
        return response.status_code != 503 and response  # a peer was slow

    return (await until(send, 60, "the abort is confirmed")).json()["aborted"]


async def hold_stream(edge, key, group="", **fields):
    seen = Seen()
    task = asyncio.create_task(watch(edge.url, body(tokens=LONG, **fields), seen, group, headers={"x-api-key": key}))
    await until(lambda: len(seen.ids) >= HELD_AT - 1 or task.done(), 60, "the stream is held")
    assert not task.done(), seen
    return seen, task


async def read_by_group(url):
    """Return which engines answered, and the groups that have SGLang's series."""
    text = (await call(f"{url}/metrics", "ops", method="GET")).raise_for_status().text
    families = list(text_string_to_metric_families(text))
    samples = {family.name: family.samples for family in families}
    assert len(samples) == len(families)
    up = {sample.labels["group"]: sample.value for sample in samples["infctl_engine_metrics_up"]}
    return up, sorted(sample.labels["group"] for sample in samples["sglang:num_requests"])


@contextlib.contextmanager
def frozen(*processes):
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


async def test_only_operators_reach_the_engines(edge):
    for url, key in ((edge.url, "ann"), (edge.url, ""), (edge.cluster.url, "")):
        for path in ("/flush_cache", "/start_profile", "/stop_profile", "/hicache/storage-backend/clear"):
            response = await call(url + path, key)
            assert (response.status_code, response.json()["error"]["code"]) == (403, "operator_only")
    assert (await call(f"{edge.url}/metrics", "ann", method="GET")).status_code == 403
    assert (await call(f"{edge.url}/abort_request", "", {"abort_all": True})).status_code == 403


async def test_bad_input_is_refused(edge):
    for query in ("timeout=soon", "timeout=nan", "timeout=-1", "group=c", "model=other"):
        response = await call(f"{edge.url}/flush_cache?{query}", "ops")
        assert (response.status_code, response.json()["error"]["param"]) == (400, query.partition("=")[0])
    for path, json in (("/abort_request", None), ("/abort_request", {"rid": 7}), ("/start_profile", [1])):
        assert (await call(edge.url + path, "ops", json)).status_code == 400


async def test_a_flush_empties_every_cache_or_the_named_one(edge):
    async def find_cached():
        return [group for group in "ab" if (await watch(edge.url, body([77] * 64, 1), group=group)).cached]

    await find_cached()
    assert await find_cached() == ["a", "b"]
    assert (await call(f"{edge.url}/flush_cache", "ops")).text.startswith("Cache flushed.")
    assert await find_cached() == []
    await call(f"{edge.url}/flush_cache?group=a", "ops", method="GET")
    assert await find_cached() == ["b"]


async def test_a_flush_names_a_busy_group_until_its_request_is_aborted(edge, held):
    seen, task = await hold_stream(edge, "ann", "b")
    refused = await call(f"{edge.url}/flush_cache?timeout=0", "ops")
    assert refused.status_code == 400 and "b: Cache not flushed" in refused.text
    (response_id,) = seen.response_ids
    await abort(edge.url, "ann", rid=response_id)
    assert (await task).finish == "abort"
    assert (await call(f"{edge.url}/flush_cache?timeout=60", "ops")).status_code == 200


async def test_an_abort_finds_its_own_request_anywhere_and_no_other(edge, held):
    others = [await hold_stream(edge, "bob", rid="job"), await hold_stream(edge, "ann", rid="job-2")]
    # several times, so that the stream and its abort meet different workers; then from the other gateway
    for url, key in [(edge.url, "ann")] * 5 + [(edge.cluster.url, "")]:
        seen, task = await hold_stream(edge, key, rid="job")
        await abort(url, key, rid="job")
        await asyncio.wait_for(task, 60)
        assert (seen.finish, seen.error, seen.done) == ("abort", None, True)
        assert seen.usage["completion_tokens"] == len(seen.ids) < LONG
    assert await abort(edge.url, "ann", rid=others[0][0].stream) == 0
    assert await abort(edge.url, "ann", rid="") == 0
    _, task = await hold_stream(edge, "cat")
    await abort(edge.url, "cat", abort_all=True)
    assert (await task).finish == "abort"
    await edge.sims.hold(0)
    assert [(await task).finish for _, task in others] == ["length", "length"]


async def test_an_operator_aborts_any_clients_requests_at_any_gateway(edge, held):
    async def hold_at_other_gateway(rid):
        seen = Seen()
        task = asyncio.create_task(watch(edge.cluster.url, body(tokens=LONG, rid=rid), seen))
        await until(lambda: len(seen.ids) >= HELD_AT - 1, 60, "the stream is held")
        return seen, task

    named = [await hold_stream(edge, "ann", rid="step"), await hold_at_other_gateway("step")]
    others = [await hold_stream(edge, "bob"), await hold_at_other_gateway("other")]
    await abort(edge.url, "ops", rid="step")
    assert [(await asyncio.wait_for(task, 60)).finish for _, task in named] == ["abort", "abort"]
    assert not any(task.done() for _, task in others)
    await abort(edge.url, "ops", abort_all=True)
    assert [(await asyncio.wait_for(task, 60)).finish for _, task in others] == ["abort", "abort"]


async def test_the_other_prompts_of_a_batch_go_on(edge, held):
    batch = {"text": ["The", "A"], "rid": "batch", "sampling_params": {"max_new_tokens": LONG, "ignore_eos": True}}
    task = asyncio.create_task(call(f"{edge.url}/generate", "ann", batch))
    await edge.wait_for_reports(2)
    await abort(edge.url, "ann", rid="batch_1")
    await edge.sims.hold(0)
    assert [output["meta_info"]["finish_reason"]["type"] for output in (await task).json()] == ["length", "abort"]


async def test_a_chat_is_aborted_while_it_is_rendered_and_the_server_info_outlasts_a_stall(edge):
    url = edge.cluster.url
    info = (await call(f"{url}/server_info", method="GET")).raise_for_status().json()
    chat = {"messages": [{"role": "user", "content": "Hi"}], "rid": "early"}
    with frozen(*[(await edge.cluster.tree(group))[0] for group in "ab"]):
        task = asyncio.create_task(call(f"{url}/v1/chat/completions", json=chat))
        assert (await call(f"{url}/server_info", method="GET")).json() == info
        await until(lambda: abort(url, "", rid="early"), 60, "the chat has arrived")
        assert (await task).json()["choices"][0]["finish_reason"] == "abort"


async def test_a_frozen_engine_does_not_spoil_a_scrape(edge):
    await edge.cluster.healthy("a", "b")
    await edge.wait_for_workers()
    urls = (edge.url, edge.cluster.url, (await edge.cluster.endpoint("a")).read_api)
    assert await asyncio.gather(*map(read_by_group, urls)) == [({"a": 1, "b": 1}, ["a", "b"])] * 3
    with frozen((await edge.cluster.tree("a"))[0]):
        assert await asyncio.gather(*map(read_by_group, urls)) == [({"a": 0, "b": 1}, ["b"])] * 3


async def test_an_abort_that_a_gateway_may_have_missed_says_so(edge):
    with frozen(psutil.Process(edge.cluster.processes["gateway"].pid)):
        response = await call(f"{edge.url}/abort_request", "ann", {"rid": "job"})
    assert response.status_code == 503 and "did not confirm" in response.text
