"""Relayed routes on simulated engines: keys, limits, usage, cancellation and faults."""

import asyncio
import json

import aiohttp
import pytest
from yarl import URL

from tests.faults.gateway.gateway_processes import connect
from tests.support.clients.stream_client import until
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.engine_load import is_idle

pytestmark = pytest.mark.faults
PATH = "/api/generate"
SHORT = {"model": "tiny:latest", "prompt": "Hello there", "options": {"num_predict": 8}}
WHOLE = SHORT | {"stream": False}
ENDLESS = SHORT | {"options": {"num_predict": 3000}}
SLOW = ["--sim-decode-seconds=0.02"]  # `ENDLESS` then takes a minute
ON_A = {"x-infctl-group": "a"}
NOT_FOR_CLIENTS = [
    "/infctl/relay",
    "/infctl/generate",
    "/%69nfctl/render",
    "/pause_generation/",
    "//pause_generation",
    "/pause%5Fgeneration",
    "/api/generate/../../pause_generation",
    "/api/generate%2F..%2F..%2Fpause_generation",
]


def text_of(response):
    assert response.status_code == 200, response.text
    return "".join(json.loads(line)["response"] for line in response.content.splitlines())


async def wait_until_busy(cluster, group):
    async def is_busy():
        return not await is_idle(cluster, group)

    await until(is_busy, 30, "the request runs")


async def test_keys_limits_usage_and_cancellation(tmp_path, subtests):
    limits = {"free": {}, "single": {"concurrent": 1}, "other": {"models": ["other"]}}
    keys_file = write_keys_file(tmp_path, *({"name": name, "key": name, **limit} for name, limit in limits.items()))
    log = tmp_path / "access.log"
    gateway = [str(BIN / "infctl-gateway"), "--keys-file", str(keys_file), "--access-log", str(log)]
    async with running(tmp_path, ["a"], tp=1, sim=SLOW, gateway=gateway) as cluster, connect(cluster) as http:
        http.headers["x-api-key"] = "free"
        with subtests.test("the header and the usage tell the truth"):
            whole = await http.post(PATH, json=WHOLE | {"bootstrap_room": 1})
            streamed = await http.post(PATH, json=SHORT)
            assert text_of(whole) == text_of(streamed)
            assert whole.headers["x-infctl-ignored"] == "bootstrap_room"
            assert whole.headers["x-infctl-recovery"] == "restart-only; reason=relay"
            assert streamed.headers["x-infctl-recovery"] == "none; reason=relay"
            prompt_tokens = (await http.post("/tokenize", json={"prompt": SHORT["prompt"]})).json()["count"]
            await until(lambda: log.read_text().count("\n") == 2, 30, "both are logged")
            expected = {"key": "free", "api": "relay", "prompt_tokens": prompt_tokens, "output_tokens": 8}
            for line in log.read_text().splitlines():
                assert expected.items() <= json.loads(line).items()
            assert "recovery_impossible" in (await http.post(PATH, json=SHORT | {"recovery": "require"})).text
        with subtests.test("an idempotency key repeats the answer"):
            first, second = [await http.post(PATH, json=SHORT, headers={"idempotency-key": "k" * 16}) for _ in "12"]
            assert first.headers["x-infctl-request-id"] == second.headers["x-infctl-request-id"]
            assert text_of(first) == text_of(second)
        with subtests.test("only listed routes are relayed"):
            async with aiohttp.ClientSession(headers={"x-api-key": "free"}) as raw:
                for path in NOT_FOR_CLIENTS:
                    async with raw.post(URL(cluster.url + path, encoded=True), json={}) as response:
                        assert response.status == 404 and "is not served" in await response.text(), path
        with subtests.test("no local file is named"):
            image = str(tmp_path / "a.png")
            for request in (
                {"json": SHORT | {"images": [image]}},
                {"json": SHORT, "params": {"image": image}},
                {"files": {"file": b"x"}, "data": {"image_url": image}},
            ):
                assert "media_not_allowed" in (await http.post(PATH, **request)).text
        with subtests.test("keys and limits apply, and a client that leaves frees the engine"):
            async with http.stream("POST", PATH, json=ENDLESS, headers={"x-api-key": "single"}):
                for key, status in {"unknown": 401, "other": 404, "single": 429}.items():
                    assert (await http.post(PATH, json=SHORT, headers={"x-api-key": key})).status_code == status
                await wait_until_busy(cluster, "a")
            await until(lambda: is_idle(cluster, "a"), 30, "the engine is idle")
        for stream in (False, True):
            with subtests.test("the client's rid aborts it", stream=stream):
                request = asyncio.create_task(http.post(PATH, json=ENDLESS | {"rid": "mine", "stream": stream}))
                await wait_until_busy(cluster, "a")
                assert (await http.post("/abort_request", json={"rid": "mine"})).is_success
                assert "cancelled" in (await request).text.splitlines()[-1]
                await until(lambda: is_idle(cluster, "a"), 30, "the engine is idle")


async def test_retried_only_before_the_first_byte(tmp_path):
    async with running(tmp_path, tp=1, sim=SLOW) as cluster, connect(cluster) as http:
        expected = text_of(await http.post(PATH, json=SHORT))
        engine = (await cluster.tree("a"))[0]

        async def have_arrived():
            return len(await cluster.get(cluster.admin + "/v1/streams")) == 3

        async with http.stream("POST", PATH, json=ENDLESS, headers=ON_A) as begun:
            engine.suspend()
            unstarted = [asyncio.create_task(http.post(PATH, json=body, headers=ON_A)) for body in (SHORT, WHOLE)]
            await until(have_arrived, 30, "all requests are on the worker")
            engine.kill()
            *lines, last = map(json.loads, (await begun.aread()).splitlines())
        assert last["error"].startswith("not_recoverable")
        assert not any(line["done"] for line in lines)
        assert [text_of(await request) for request in unstarted] == [expected] * 2


async def test_an_engine_that_cannot_list_its_routes_gets_none(tmp_path):
    async with running(tmp_path, ["a"], tp=1, enginePlugin=False) as cluster, connect(cluster) as http:
        assert "no engine offers it" in (await http.post(PATH, json=SHORT)).json()["error"]["message"]
        await cluster.apply_groups(["b"], tp=1, sim=SLOW)
        await cluster.ready("a", "b")
        responses = await asyncio.gather(*(http.post(PATH, json=SHORT) for _ in range(8)))
        assert len(set(map(text_of, responses))) == 1
        assert not await cluster.events("stream.migrating")
