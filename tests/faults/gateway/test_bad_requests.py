"""Invalid requests get a clear error over real HTTP, and the cluster keeps serving."""

import asyncio
import io
import json
from collections.abc import AsyncIterator

import aiohttp
import psutil
import pytest
import pytest_asyncio
from hypothesis import HealthCheck, given, settings
from schemathesis import Case

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.inputs.openapi_requests import FITS, described_requests, odd_requests

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("cluster"), ("a",), tp=1, maxRunning=8, maxQueued=4) as cluster:
        yield cluster


async def post(cluster: Cluster, path: str, data: bytes) -> tuple[int, dict[str, object], dict[str, str]]:
    async with aiohttp.ClientSession() as http, http.post(cluster.url + path, data=io.BytesIO(data)) as answer:
        return answer.status, await answer.json(), dict(answer.headers)


GOOD = {"model": "tiny", "prompt": "x", "max_tokens": 4}
HUGE = 10**9


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("change", "status", "kind", "param"),
    [
        ({"model": "gpt-9"}, 404, "model_not_found", "model"),
        ({"prompt": [1, HUGE]}, 400, "invalid_request", "prompt"),
        ({"prompt": [-1]}, 400, "invalid_request", "prompt"),
        ({"prompt": []}, 400, "invalid_request", "prompt"),
        ({"prompt": [5] * 40_000}, 400, "invalid_request", "prompt"),
        ({"max_tokens": 0}, 400, "invalid_request", "max_tokens"),
        ({"max_tokens": -5}, 400, "invalid_request", "max_tokens"),
        ({"max_tokens": HUGE}, 400, "invalid_request", "max_tokens"),
        ({"min_tokens": -1}, 400, "invalid_request", "min_tokens"),
        ({"max_tokens": "ten"}, 400, "invalid_request", "max_tokens"),
        ({"custom_logit_processor": "gASVAAAA"}, 400, "invalid_request", "custom_logit_processor"),
        ({"logit_bias": {str(HUGE): 1}}, 400, "invalid_request", "logit_bias"),
        ({"logit_bias": {"5": 1e300}}, 400, "invalid_request", "logit_bias"),
        ({"n": 0}, 400, "invalid_request", "n"),
        ({"n": 129}, 400, "invalid_request", "n"),
        ({"prompt": ["x"] * 21, "n": 100}, 400, "invalid_request", "n"),
        ({"prompt": ["x", [1, HUGE]]}, 400, "invalid_request", "prompt"),
        ({"prompt": [[1], [HUGE]]}, 400, "invalid_request", "prompt"),
        ({"logprobs": HUGE}, 400, "invalid_request", "logprobs"),
        ({"best_of": 129}, 400, "invalid_request", "best_of"),
        ({"custom_params": {"infctl_k": 1}}, 400, "invalid_request", "custom_params"),
    ],
)
async def test_a_bad_field_is_named(cluster: Cluster, change, status, kind, param, stream) -> None:
    actual_status, answer, _ = await post(
        cluster, "/v1/completions", json.dumps({**GOOD, "stream": stream, **change}).encode()
    )
    error = answer["error"]
    assert (actual_status, error["type"], error["param"]) == (status, kind, param)
    assert error["retryable"] is False and error["message"]


@pytest.mark.parametrize("data", [b"", b"{", b"null", b"[1]", b'"x"', b"\xff\xfe\x00", b"[" * 100_000])
@pytest.mark.parametrize("path", ["/v1/completions", "/generate"])
async def test_malformed_json_is_a_400(cluster: Cluster, path: str, data: bytes) -> None:
    status, answer, _ = await post(cluster, path, data)
    assert status == 400 and answer["error"]["type"] == "invalid_request"


async def test_openapi_fuzzing(cluster: Cluster) -> None:
    """Made from docs/reference/openapi.yaml; each answer must be one that it describes."""
    process = psutil.Process(cluster.processes["gateway"].pid)
    before = process.memory_info().rss
    headers = {"x-infctl-deadline": "0.3", "x-infctl-group": ""}

    @settings(max_examples=160, deadline=None, derandomize=True, database=None, suppress_health_check=[*HealthCheck])
    @given(described_requests("tiny"))
    def check_case(case: Case) -> None:
        response = case.call(base_url=cluster.url, headers=headers, timeout=60)
        if response.status_code >= 500:
            expected = ("overloaded", "unavailable", "deadline", "overloaded_error", "timeout_error")
            assert response.json()["error"]["type"] in expected, response.text
        case.validate_response(response, checks=FITS)

    await asyncio.to_thread(check_case)
    assert process.is_running() and process.memory_info().rss - before < 100e6
    assert "request.failed" not in cluster.log("gateway")


async def test_odd_values_cause_no_server_error(cluster: Cluster) -> None:
    before = (await cluster.status("a")).launch
    server_errors = []
    async with aiohttp.ClientSession(headers={"x-infctl-deadline": "30"}) as http:
        for path, data in odd_requests("tiny"):
            async with http.post(cluster.url + path, data=data) as answer:
                await answer.read()
                if answer.status >= 500:
                    server_errors.append((path, data, answer.status))
    assert server_errors == []
    assert (await cluster.status("a")).launch == before, "and no engine ends of it"


async def test_a_body_of_fifty_megabytes_is_refused(cluster: Cluster) -> None:
    data = json.dumps({**GOOD, "prompt": "x" * 50_000_000}).encode()
    try:
        status, answer, _ = await post(cluster, "/v1/completions", data)
    except aiohttp.ClientConnectionError:
        # refused while the client was still sending: the connection may go before the answer is read
        pass
    else:
        assert status == 413 and answer["error"]["code"] == "body_too_large"

    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(50):
            yield b"x" * 1_000_000

    async with aiohttp.ClientSession() as http:
        try:
            async with http.post(cluster.url + "/v1/completions", data=pieces()) as response:
                assert response.status == 413
        except aiohttp.ClientConnectionError:
            pass


async def test_unknown_path_and_method_have_typed_errors(cluster: Cluster) -> None:
    status, answer, _ = await post(cluster, "/v1/nothing", b"{}")
    assert status == 404 and answer["error"]["type"] == "invalid_request"
    async with aiohttp.ClientSession() as http, http.get(cluster.url + "/v1/completions") as response:
        assert response.status == 405 and (await response.json())["error"]["message"]


async def test_a_full_group_sheds_with_a_typed_error_and_writes_nothing(cluster: Cluster) -> None:

    async def list_stream_keys() -> set[str]:
        return {kv.key for kv in (await cluster.store.range(cluster.keys.streams)).kvs}

    async def flushed() -> bool:
        status = await cluster.get(cluster.admin + "/v1/status")
        return status["streams"] == status["journal"]["lag"] == 0  # type: ignore[index]

    await until(flushed, 10, "the records of earlier tests are written")
    before = await list_stream_keys()  # these fade by and by
    endpoint = await cluster.endpoint("a")
    assert endpoint
    streams = [Seen() for _ in range(endpoint.max_running + endpoint.max_queued)]
    tasks = []
    for stream in streams:
        # one after the other: an engine counts a burst against its queue before it schedules any of it
        tasks.append(asyncio.create_task(watch(cluster.url, body(tokens=2000), stream)))
        if len(tasks) <= endpoint.max_running:
            await until(lambda o=stream: o.ids, 20, "it runs")
    await until(lambda: has_load(cluster, endpoint.launch, len(tasks)), 20, "the group is full")
    status, answer, headers = await post(cluster, "/v1/completions", json.dumps(GOOD).encode())
    assert (status, answer["error"]["type"], answer["error"]["retryable"]) == (503, "overloaded", True)
    assert headers["Retry-After"]
    assert not any(s.broken or s.error for s in streams), "those inside are not disturbed"
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await until(lambda: has_load(cluster, endpoint.launch, 0), 10, "the group is empty again")

    admitted_keys = {cluster.keys.stream(stream.stream) for stream in streams}

    async def all_written() -> bool:
        return admitted_keys <= await list_stream_keys()

    await until(all_written, 10, "those inside have records")
    await asyncio.sleep(0.3)
    assert await list_stream_keys() - before == admitted_keys, "what was refused has none"


async def has_load(cluster: Cluster, launch: str, count: int) -> bool:
    launches = await cluster.get(cluster.admin + "/v1/launches")
    return launches.get(launch, {}).get("running") == count  # type: ignore[attr-defined]


async def test_engine_401_is_not_shown_to_the_client(cluster: Cluster) -> None:
    """401 from the engine means another launch: the client sees `unavailable`, not `unauthorized`."""
    key = cluster.keys.secret("a")
    secret = await cluster.store.get(key)
    assert secret
    wrong = secret.value.replace(json.loads(secret.value)["api_key"].encode(), b"wrong")
    await cluster.store.put(key, wrong, lease=secret.lease)

    async def refused() -> tuple[int, dict[str, object], dict[str, str]] | None:
        reply = await post(cluster, "/v1/completions", json.dumps(GOOD).encode())
        return reply if reply[0] != 200 else None  # until the gateway has heard of the new key

    status, answer, headers = await until(refused, 50, "the engine refuses the new key")
    assert status in (502, 503) and answer["error"]["type"] in ("unavailable", "not_recoverable")
    assert headers.get("Retry-After") or status == 502


async def test_cluster_serves_after_bad_requests(cluster: Cluster) -> None:
    """Runs last in this file, on the same engine: nothing above may have hurt it."""
    before = await cluster.status("a")
    endpoint = await cluster.endpoint("a")
    assert endpoint
    (await cluster.tree("a"))[0].kill()
    (after,) = await cluster.ready("a", above=endpoint.generation)
    assert after.launch != before.launch and (await cluster.status("a")).pid != before.pid
    seen = await watch(cluster.url, body(tokens=5))
    assert seen.error is None and len(seen.ids) == 5
