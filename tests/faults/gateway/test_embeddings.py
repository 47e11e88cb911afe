"""Embedding and rerank pools of simulated engines, which die of a generation as real ones do."""

import asyncio
import contextlib
import json

import pytest

from infctl.domain.request.abort_check import ALARM_AFTER
from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.gateway_processes import connect
from tests.support.clients.stream_client import until
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.templated import templated

TEXTS = {"model": "tiny", "input": ["the first text", "another"]}
QUERY = {"model": "tiny", "query": "which", "documents": ["the first text", "another"]}
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 2}
GENERATIONS = {
    "/generate": {"text": "Hello"},
    "/v1/completions": {"model": "tiny", "prompt": "Hello"},
    "/v1/chat/completions": CHAT,
    "/v1/messages": CHAT,
    "/v1/messages/count_tokens": CHAT,
    "/v1/tokenize": CHAT,
    "/v1/responses": {"model": "tiny", "input": "Hello"},
}
BAD_INPUTS = [None, "", [], [[]], [1, "a"], [10**9], [[1], [-1]], [{"image": "file:///missing.png"}], "word " * 100_000]


def write_encoder(folder, architecture):
    write_model(folder / "model")
    config = folder / "model" / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"architectures": [architecture]}))


async def embed(http, **headers):
    response = await http.post("/v1/embeddings", json=TEXTS, headers=headers)
    assert response.status_code == 200, response.text
    return [number for vector in response.json()["data"] for number in vector["embedding"]]


async def assert_wrong_route(http, path, body):
    response = await http.post(path, json=body)
    assert response.status_code == 400, (path, response.text)
    assert "does not serve this route" in response.text


@contextlib.asynccontextmanager
async def steady_requests(http):
    """Afterwards, the list holds every answer during the block."""
    answers = []
    done = asyncio.Event()

    async def send():
        while not done.is_set():
            answers.append(await embed(http))
            await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(send())
        yield answers
        done.set()


async def test_embedding_pool(tmp_path, subtests):
    flags = ["--is-embedding"]
    async with running(tmp_path, tp=1, sim=flags, health={"warmup": True}) as cluster, connect(cluster) as http:
        expected = pytest.approx(await embed(http), abs=0.01)
        with subtests.test("wrong routes and bad inputs reach no engine"):
            for path, body in {**GENERATIONS, "/v1/rerank": QUERY}.items():
                await assert_wrong_route(http, path, body)
            for value in BAD_INPUTS:
                response = await http.post("/v1/embeddings", json={"input": value})
                assert response.status_code == 400, response.text
            assert not await cluster.faults()
        with subtests.test("a batch may exceed the queue and the context"):
            response = await http.post("/v1/embeddings", json={"input": ["a few words " * 8] * 2048})
            assert len(response.json()["data"]) == 2048
        with subtests.test("an idempotency key repeats the answer"):
            headers = {"idempotency-key": "key-of-a-batch"}
            assert await embed(http, **headers) == await embed(http, **headers)
        with subtests.test("requests on a killed worker are sent again"):
            await cluster.healthy("a", "b")
            main = (await cluster.tree("a"))[0]
            main.suspend()
            requests = [asyncio.create_task(embed(http)) for _ in range(20)]
            await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
            main.kill()
            assert await asyncio.gather(*requests) == [expected] * 20
            await until(lambda: cluster.events("stream.migrating"), 60, "a request was sent again")
        with subtests.test("the canary refuses other numbers"):
            await cluster.apply_groups(["c"], tp=1, sim=[*flags, "--sim-fault", "wrong_token:on=true"])
            await until(lambda: cluster.events("answer.differs"), 60, "the canary fails")
            assert await cluster.endpoint("c") is None


@pytest.mark.simulated
async def test_cross_encoder_without_the_flag_is_adopted(tmp_path):
    write_encoder(tmp_path, "BertForSequenceClassification")
    async with running(tmp_path, ["a"], tp=1, maxRunning=4, maxQueued=1) as cluster, connect(cluster) as http:
        before = await cluster.endpoint("a")
        cluster.processes["noded"].kill()
        cluster.processes["noded"].wait()
        cluster.start_daemon()

        async def is_republished():
            endpoint = await cluster.endpoint("a")
            return endpoint is not None and endpoint.published_at != before.published_at

        await until(is_republished, 60, "the launch is adopted")
        assert await cluster.healthy("a") == [before.launch]
        await assert_wrong_route(http, "/v1/embeddings", TEXTS)
        await assert_wrong_route(http, "/generate", {"text": "Hello"})
        response = await http.post("/v1/rerank", json=QUERY | {"documents": ["text"] * 100})
        assert sorted(score["index"] for score in response.json()) == list(range(100))


@pytest.mark.simulated
@pytest.mark.parametrize(
    ("architecture", "path", "body", "field"),
    [
        ("BertModel", "/v1/embeddings", TEXTS, "input"),
        ("BertForSequenceClassification", "/v1/rerank", QUERY, "documents"),
    ],
)
async def test_keys_limits_and_queue(tmp_path, architecture, path, body, field):
    write_encoder(tmp_path, architecture)
    limits = {"free": {}, "single": {"concurrent": 1}, "tokens": {"tokensPerMinute": 60}}
    keys_file = write_keys_file(tmp_path, *({"name": name, "key": name, **limit} for name, limit in limits.items()))
    config = tmp_path / "gateway.yaml"
    config.write_text("{apiVersion: infctl/v1, kind: GatewayConfig, admission: {maxQueued: 1, queueSeconds: 600}}")
    gateway = [str(BIN / "infctl-gateway"), "--keys-file", str(keys_file), "--config", str(config)]
    async with (
        running(tmp_path, ["a"], tp=1, gateway=gateway, maxRunning=1, maxQueued=1) as cluster,
        connect(cluster) as http,
    ):
        engine = (await cluster.tree("a"))[0]

        async def send(key, text="short"):
            return (await http.post(path, json=body | {field: [text]}, headers={"x-api-key": key})).status_code

        async def send_together(key, count):
            engine.suspend()
            requests = [asyncio.create_task(send(key)) for _ in range(count)]
            await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
            engine.resume()
            return sorted(await asyncio.gather(*requests))

        assert await send("unknown") == 401
        assert [await send("tokens", "word " * 45) for _ in range(2)] == [200, 429]
        assert await send_together("single", 2) == [200, 429]
        assert await send_together("free", 4) == [200, 200, 200, 503]


@pytest.mark.simulated
async def test_batch_is_not_reported_as_orphans(tmp_path):
    flags = ["--is-embedding", "--sim-first-token-seconds=0.2"]
    async with running(tmp_path, ["a"], tp=1, sim=flags, maxRunning=2) as cluster, connect(cluster) as http:
        batch = asyncio.create_task(http.post("/v1/embeddings", json={"input": ["text"] * int(20 * ALARM_AFTER)}))
        assert (await http.post("/v1/embeddings", json={"input": "word " * 100_000})).status_code == 400
        assert (await batch).is_success
        assert not await cluster.events("worker.orphans")


@pytest.mark.simulated
async def test_batch_leaves_a_frozen_engine(tmp_path):
    async with running(tmp_path, tp=1, sim=["--is-embedding"]) as cluster, connect(cluster) as http:
        (await cluster.rank("a", 0)).suspend()
        requests = [http.post("/v1/embeddings", json={"input": ["a few words"] * 500}) for _ in range(6)]
        assert [response.status_code for response in await asyncio.gather(*requests)] == [200] * 6
        await until(lambda: cluster.events("stream.migrating"), 60, "a request was sent again")


@pytest.mark.simulated
async def test_rollout_fails_no_embedding_request(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster, connect(cluster) as http:
        await cluster.apply_pool(1, cluster.template("--is-embedding"))
        old_groups = await cluster.settled()
        async with steady_requests(http) as answers:
            await cluster.apply_pool(1, cluster.template("--is-embedding", revision="second"))
            assert await cluster.settled() != old_groups
        assert answers
        assert "probe.failed" not in cluster.log("gateway")


@pytest.mark.simulated
async def test_same_weights_generate_and_embed(tmp_path):
    async with running(tmp_path, tp=1, own={"b": ["--is-embedding"]}) as cluster, connect(cluster) as http:
        for _ in range(10):
            await embed(http)
            assert (await http.post("/v1/chat/completions", json=CHAT)).is_success
        assert (await http.post("/v1/rerank", json=QUERY)).status_code == 400
        assert not await cluster.faults()
