"""A streaming client gets an event at least every 15 s through a restart of six minutes, and the usual answer."""

import asyncio
import json
import time
from itertools import pairwise

import aiohttp
import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.one_replica import count_waiting, kill_engine, one_group

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

RESTART_SECONDS = 360
LONGEST_SILENCE = 15.1
MESSAGES = [{"role": "user", "content": "Hello"}]
COMMON = {"model": "tiny", "temperature": 0, "stream": True}
USAGE = {"stream_options": {"include_usage": True}}
BODIES = {
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 200, "n": 2, **USAGE},
    "/v1/completions": {"prompt": "Hello", "max_tokens": 200, "echo": True, **USAGE},
    "/v1/responses": {"input": "Hello", "max_output_tokens": 200},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 200},
}


class Reader:
    """`times` has that of the request, and then that of each event."""

    def __init__(self, url, path, version=aiohttp.HttpVersion11, headers=None, **fields):
        self.path = path
        self.body = COMMON | BODIES[path] | fields
        self.events = []
        self.times = [time.monotonic()]
        self.task = asyncio.create_task(self._read(url, version, headers))

    async def _read(self, url, version, headers):
        async with (
            aiohttp.ClientSession(version=version, timeout=aiohttp.ClientTimeout()) as http,
            http.post(url + self.path, json=self.body, headers=headers) as response,
        ):
            assert response.status == 200
            async for line in response.content:
                if line.startswith(b"data: {"):
                    self.events.append(json.loads(line[6:]))
                    self.times.append(time.monotonic())
        return self

    @property
    def longest_silence(self):
        return max(later - earlier for earlier, later in pairwise(self.times))

    def read_answer(self):
        """Return what a client makes of the events, and check what client libraries rely on."""
        events = self.events
        if self.path == "/v1/messages":
            text = "".join(event["delta"].get("text", "") for event in events if "delta" in event)
            return text, events[-2]["usage"]["output_tokens"]
        if self.path == "/v1/responses":
            return self._read_response()
        assert len({(event["id"], event["created"], event["model"]) for event in events}) == 1
        assert all(event["choices"] for event in events[:-1])
        choices = {}
        for choice in (choice for event in events for choice in event["choices"]):
            fields = choice.get("delta") or {"content": choice["text"]}
            assert ("role" in fields) == ("delta" in choice and choice["index"] not in choices)
            choices[choice["index"]] = choices.get(choice["index"], "") + fields.get("content", "")
        return choices, events[-1]["usage"]["completion_tokens"]

    def _read_response(self):
        types = [event["type"] for event in self.events]
        assert types[0] == "response.created" not in types[1:]
        responses = [event["response"] for event in self.events if "response" in event]
        assert len({(response["id"], response["created_at"], response["model"]) for response in responses}) == 1
        text = ""
        for earlier, event in pairwise(self.events[1:]):
            is_keep_alive = event["type"] == "response.in_progress"
            assert event["sequence_number"] == earlier["sequence_number"] + (not is_keep_alive)
            text += event.get("delta", "")
            if is_keep_alive:
                assert text == "".join(item["content"][0]["text"] for item in event["response"]["output"])
        return text, responses[-1]["usage"]["output_tokens"]


def start_all(url, headers=None):
    versions = (aiohttp.HttpVersion10, aiohttp.HttpVersion11)
    return [Reader(url, path, version, headers) for path in BODIES for version in versions]


async def read_expected(url):
    return {path: (await Reader(url, path).task).read_answer() for path in BODIES}


async def assert_alive_and_whole(readers, expected):
    for reader in readers:
        await reader.task
        assert reader.times[-1] - reader.times[0] > 2 * LONGEST_SILENCE
        assert reader.longest_silence <= LONGEST_SILENCE, reader.path
        assert reader.read_answer() == expected[reader.path]


async def test_running_and_new_streams_outlast_a_restart(tmp_path):
    async with one_group(tmp_path, wait=900, delay=RESTART_SECONDS, keep_alive=15, maxRunning=64) as cluster:
        expected = await read_expected(cluster.url)
        running = start_all(cluster.url)
        await until(lambda: all(len(reader.events) > 10 for reader in running), 60, "all have tokens")
        await kill_engine(cluster)
        with_key = Reader(cluster.url, "/v1/chat/completions", headers={"idempotency-key": "k"})
        await assert_alive_and_whole([*running, *start_all(cluster.url), with_key], expected)
        assert all(event.get("type") != "ping" for reader in running for event in reader.events), "SDKs drop it"


@pytest.mark.parametrize("max_queued", [100, 0], ids=["for-a-slot", "for-admission"])
async def test_queued_streams_get_events(tmp_path, max_queued):
    settings = {"keep_alive": 15, "admission": {"queueSeconds": 600}, "maxRunning": 2, "maxQueued": max_queued}
    async with one_group(tmp_path, **settings) as cluster, aiohttp.ClientSession() as http:
        expected = await read_expected(cluster.url)
        long = COMMON | {"prompt": "Hello", "max_tokens": 2000, "ignore_eos": True, "n": 2}
        async with http.post(cluster.url + "/v1/completions", json=long) as response:
            reading = asyncio.create_task(response.read())
            await assert_alive_and_whole(start_all(cluster.url), expected)
            await reading


async def test_a_response_that_only_waited_ends_as_failed(tmp_path):
    async with one_group(tmp_path, wait=40, delay=RESTART_SECONDS, keep_alive=15) as cluster:
        await kill_engine(cluster)
        reader = await Reader(cluster.url, "/v1/responses", aiohttp.HttpVersion10).task
    assert [(event["type"], event["sequence_number"]) for event in reader.events[-3:]] == [
        ("response.in_progress", 1),
        ("error", 2),
        ("response.failed", 3),
    ]


async def test_a_client_that_asks_for_ids_gets_no_empty_chunks(tmp_path):
    """The SDK sends a failed request again only if it has delivered no chunk."""
    async with one_group(tmp_path, wait=40, delay=RESTART_SECONDS, keep_alive=15) as cluster:
        await kill_engine(cluster)
        reader = await Reader(cluster.url, "/v1/chat/completions", headers={"x-infctl-stream-ids": "on"}).task
    assert [list(event) for event in reader.events] == [["error"]]


async def test_only_one_of_two_waiting_requests_with_the_same_key_runs(tmp_path):
    async with one_group(tmp_path, delay=40, keep_alive=15) as cluster:
        await kill_engine(cluster)

        def send():
            return Reader(cluster.url, "/v1/completions", headers={"idempotency-key": "k"}).task

        both = asyncio.gather(send(), send())
        await count_waiting(cluster, 2)
        refused, served = sorted(await both, key=lambda reader: len(reader.events))
        assert refused.events[-1]["error"]["retryable"]
        assert (await send()).events[0]["id"] == served.events[0]["id"]
        assert served.read_answer()[1] == 200


async def test_the_id_in_an_early_keep_alive_names_the_request(tmp_path):
    async with one_group(tmp_path, delay=100, keep_alive=15) as cluster, aiohttp.ClientSession(cluster.url) as http:
        await kill_engine(cluster)
        aborted, cancelled = readers = [Reader(cluster.url, "/v1/completions") for _ in range(2)]
        await until(lambda: all(reader.events for reader in readers), 20, "both have a keep-alive")
        async with http.post("/abort_request", json={"rid": aborted.events[0]["id"]}) as response:
            assert await response.json() == {"aborted": 1}
        async with http.delete("/v1/streams/" + cancelled.events[0]["id"].removeprefix("cmpl-")) as response:
            assert response.status == 200
        await asyncio.wait_for(asyncio.gather(aborted.task, cancelled.task), 5)
    assert aborted.events[-2]["choices"][0]["finish_reason"] == "abort"
    assert cancelled.events[-1]["error"]["type"] == "cancelled"


async def test_a_background_response_exists_once_its_client_has_the_id(tmp_path):
    async with one_group(tmp_path, delay=40, keep_alive=15) as cluster, aiohttp.ClientSession(cluster.url) as http:
        await kill_engine(cluster)
        reader = Reader(cluster.url, "/v1/responses", background=True)
        await until(lambda: reader.events, 100, "the response is created")
        reader.task.cancel()
        await asyncio.sleep(20)
        async with http.get("/v1/responses/" + reader.events[0]["response"]["id"]) as response:
            assert (await response.json())["usage"]["output_tokens"] > 0


async def test_keep_alives_have_the_continuous_usage(tmp_path):
    fields = {"n": 1, "stream_options": {"include_usage": True, "continuous_usage_stats": True}}
    async with one_group(tmp_path, delay=40, keep_alive=15) as cluster:
        running = Reader(cluster.url, "/v1/chat/completions", **fields)
        await until(lambda: len(running.events) > 10, 60, "it has tokens")
        await kill_engine(cluster)
        for reader in (await Reader(cluster.url, "/v1/chat/completions", **fields).task, await running.task):
            counts = [event["usage"]["completion_tokens"] for event in reader.events[1:]]
            assert counts == sorted(counts) and reader.longest_silence <= LONGEST_SILENCE
