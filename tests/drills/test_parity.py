"""The parity drill on simulated engines: it passes, harms nothing, finds differences and says what it skipped."""

import asyncio
import contextlib
import json
from dataclasses import replace

import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from infctl.client.connect import find_cluster
from infctl.client.drill.parity import ParityRun
from infctl.client.drill.target import open_fresh_target, open_live_target
from infctl.client.local.plan import Engine
from infctl.config.documents.drill import find
from infctl.domain.drill.model import Limits
from infctl.domain.drill.parity import ENGINE_CHECK
from infctl.domain.errors import StoreDenied
from infctl.ports.store import Delete, Put
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import Secret
from infctl.store.records.gateways import GatewayRecord
from tests.support.clusters.drills import failed
from tests.support.clusters.serve import Home, serving

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]

API_KEY = "a-key-for-the-parity-drill"
HEADERS = {"authorization": f"Bearer {API_KEY}"}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = Home(tmp_path_factory.mktemp("parity"), INFCTL_API_KEY=API_KEY)
    with serving(home, "--engine", "sim", "--replicas", "2", "--api-key", API_KEY, "--sim-decode-seconds", "0.02"):
        yield home


@pytest.fixture
async def target(home, monkeypatch):
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME", "INFCTL_API_KEY"):
        monkeypatch.setenv(name, home.env[name])
    async with open_live_target(find_cluster("", "", ""), "", harmless=True) as target:
        yield target


async def play(target):
    outcome = await ParityRun(find("parity"), target, print).play()
    assert outcome.verdict == "passed", outcome.checks
    return {check.name: check for check in outcome.checks}


@contextlib.asynccontextmanager
async def faulty_gateway(home, target):
    """Register a proxy as the first gateway. It gets each chat wrong in another way."""

    async def relay(request):
        body = await request.json()
        is_question = "France" in body["messages"][0]["content"]
        if "bread" in body["messages"][0]["content"]:
            return web.Response(status=500, text=request.headers["authorization"])
        if is_question and body["stream"]:
            body["logit_bias"] = {"100": 100}
        body["messages"] = body["messages"][-1:]
        response = await http.post(home.url + request.path, json=body)
        if is_question and not body["stream"]:
            return web.Response(text=response.text.replace('"content":"', '"content":"</think>'))
        return web.Response(text=response.text)

    key = target.keys.gateways + "0-faulty"
    async with httpx.AsyncClient(headers=HEADERS, timeout=120, trust_env=False) as http, RawTestServer(relay) as proxy:
        record = GatewayRecord(gateway="0-faulty", incarnation="1", url=f"http://127.0.0.1:{proxy.port}")
        await target.store.txn([], [Put(key, encode(record))])
        try:
            yield
        finally:
            await target.store.txn([], [Delete(key)])


async def test_parity_needs_no_policy_and_moves_only_its_stream(home, target):
    launches = {name: status["launch"] for name, status in home.groups().items()}
    body = {"prompt": "A bystander", "max_tokens": 3500, "ignore_eos": True, "stream": True}
    headers = HEADERS | {"x-infctl-group": min(launches)}
    with httpx.stream("POST", f"{home.url}/v1/completions", json=body, headers=headers, trust_env=False, timeout=60):
        process = home.run("drill", "run", "parity", "-o", "json")
        streams = json.loads(home.infctl("streams", "ls", "--state", "all", "-o", "json"))["items"]
    assert process.returncode == 0, process.stdout + process.stderr
    status = json.loads(process.stdout)["status"]
    skipped = [check["name"] for check in status["checks"] if check["skipped"]]
    assert skipped == ["reasoning", "tool call", "forced tool call", "tool result"]
    moved = [stream["metadata"]["name"] for stream in streams if stream["status"]["group"] != min(launches)]
    assert moved == [status["answers"][-1]["stream"]] and status["moved"] == 1
    assert {name: status["launch"] for name, status in home.groups().items()} == launches
    secret = await target.store.get(target.keys.secret(min(launches)))
    assert decode(Secret, secret.value).api_key not in process.stdout + process.stderr


async def test_parity_fails_on_each_difference(home, target):
    async with faulty_gateway(home, target):
        process = await asyncio.to_thread(home.run, "drill", "run", "parity", "-o", "json")
    assert process.returncode == 1, process.stderr
    findings = "\n".join(failed(json.loads(process.stdout)))
    assert "question, streamed: token 0 differs by a wide margin" in findings
    assert "question, whole: the same 48 tokens are parsed differently" in findings
    assert "conversation, streamed: another prompt" in findings
    assert "migration: gateway/0-faulty answered 500: Bearer [key]" in findings


def test_a_missing_api_key_is_named(home):
    process = home.run("drill", "run", "parity", INFCTL_API_KEY="")
    assert process.returncode == 6 and "INFCTL_API_KEY" in process.stderr


async def test_a_viewer_skips_the_engine_and_the_migration(target):
    class ViewerStore:
        def __getattr__(self, name):
            return getattr(target.store, name)

        async def get(self, key):
            if "/secrets/" in key:
                raise StoreDenied("permission denied")
            return await target.store.get(key)

        async def txn(self, conditions, operations):
            if any(isinstance(operation, Put) for operation in operations):
                raise StoreDenied("permission denied")
            return await target.store.txn(conditions, operations)

    checks = await play(replace(target, store=ViewerStore()))
    assert checks[ENGINE_CHECK].skipped and "admin role" in checks[ENGINE_CHECK].seen
    assert checks["migration"].skipped and "operator role" in checks["migration"].seen
    assert checks["question, whole"].seen.startswith("equal")


async def test_parity_stops_at_its_time_limit(target):
    drill = replace(find("parity"), limits=Limits(seconds=0.5))
    assert (await ParityRun(drill, target, print).play()).verdict == "stopped"


@pytest.mark.simulated
def test_one_replica_skips_the_migration(tmp_path):
    home = Home(tmp_path)
    with serving(home, "--engine", "sim", "--sim-decode-seconds", "0.002"):
        lines = home.infctl("drill", "run", "parity").splitlines()
    assert "  skip migration: no other replica is ready" in lines
    assert lines[-1].startswith("PASSED") and lines[-1].endswith("migration")


@pytest.mark.simulated
@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # the cluster stops them by pid
async def test_pairs_skip_the_engine_but_migrate():
    async with open_fresh_target(Engine.SIM, print, paired=True) as target:
        checks = await play(target)
    assert checks[ENGINE_CHECK].skipped and "pair" in checks[ENGINE_CHECK].seen
    assert "moved at token" in checks["migration"].seen
