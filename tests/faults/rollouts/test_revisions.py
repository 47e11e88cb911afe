"""A revision keeps its names, canary and KV store, and a promotion applies to one rollout."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from infctl.store.codec import encode
from infctl.store.records.cluster import EndpointRecord, PoolSpec
from tests.support.clients.steady_load import POOL, Operator
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.templated import SETTLE_S, templated

pytestmark = [pytest.mark.faults, pytest.mark.timeout(900)]


@pytest.fixture
async def operator(tmp_path: Path) -> AsyncIterator[Operator]:
    async with templated(tmp_path, nodes=1) as cluster:
        operator = Operator(cluster)
        operator.spec["replicas"] = 1
        operator.spec["rollout"] |= {"canary": 1, "autoPromote": False}
        yield operator


async def ask(operator: Operator, model: str, tokens: int = 4) -> Seen:
    return await watch(operator.cluster.url, body(tokens=tokens, model=model))


async def start(operator: Operator) -> EndpointRecord:
    await operator.apply()
    (endpoint,) = await operator.cluster.ready(*await operator.cluster.settled())
    return endpoint


async def crash(operator: Operator, endpoint: EndpointRecord) -> EndpointRecord:
    (await operator.cluster.tree(endpoint.group))[0].kill()
    (relaunched,) = await operator.cluster.ready(endpoint.group, above=endpoint.generation)
    return relaunched


async def await_canary(operator: Operator) -> None:
    async def resting_state() -> str:
        status = await operator.cluster.pool_status()
        return status.state if status and status.state != "progressing" else ""

    assert await until(resting_state, SETTLE_S, "the rollout rests", every=0.1) == "awaiting-promotion"
    await operator.cluster.ready(*await operator.endpoints())


async def promote(operator: Operator) -> None:
    await operator.infctl("rollout", "promote", POOL)
    await operator.cluster.settled()


async def await_names(operator: Operator, *names: str) -> None:
    async def is_listed() -> bool:
        cards = (await operator.cluster.get(f"{operator.cluster.url}/v1/models"))["data"]
        return sorted(card["id"] for card in cards) == sorted(names)

    await until(is_listed, 60, f"the gateway lists {names}", every=0.1)


@contextlib.asynccontextmanager
async def keep_asking(operator: Operator, *models: str) -> AsyncIterator[None]:
    stop = asyncio.Event()

    async def client(model: str) -> None:
        while not stop.is_set():
            answer = await ask(operator, model)
            assert answer.done and not answer.error, (model, answer.status, answer.error)

    async with asyncio.TaskGroup() as clients:
        for model in models:
            clients.create_task(client(model))
        yield
        stop.set()


@pytest.mark.simulated
async def test_rename_relaunch_and_undo(operator: Operator) -> None:
    operator.spec |= {"model": "v1", "aliases": ["prod", "old"]}
    old_replica = await start(operator)
    old_ids = (await ask(operator, "v1")).ids
    operator.spec |= {"model": "v2", "aliases": ["prod", "new"]}
    operator.template["modelPath"] = operator.weights("second")
    async with keep_asking(operator, "prod", ""):
        await operator.apply()
        await await_canary(operator)
    await await_names(operator, "v1", "v2", "prod", "old", "new")

    for _ in range(10):  # the alias stands for both names, but only one of them is this group's
        assert (await watch(operator.cluster.url, body(tokens=4, model="prod"), group=old_replica.group)).ids == old_ids

    assert (await crash(operator, old_replica)).model == "v1"
    for name in ("v1", "old", "v2", "new"):
        answer = await ask(operator, name)
        assert answer.done and (answer.ids == old_ids) == (name in ("v1", "old"))

    async with keep_asking(operator, "prod", ""):
        await promote(operator)
        await await_names(operator, "v2", "prod", "new")
        await operator.infctl("rollout", "undo", POOL, "--yes")
    await await_names(operator, "v1", "prod", "old")
    assert (await ask(operator, "prod")).ids == old_ids


@pytest.mark.simulated
async def test_old_name_as_alias_with_queued_requests(operator: Operator) -> None:
    operator.template |= {"maxRunning": 1, "maxQueued": 1}
    await start(operator)
    operator.spec |= {"model": "v2", "aliases": ["tiny"]}
    async with keep_asking(operator, *["tiny"] * 6):
        await operator.apply()
        await await_canary(operator)
        await promote(operator)
        await operator.infctl("rollout", "undo", POOL, "--yes")
    await await_names(operator, "tiny")


@pytest.mark.simulated
async def test_undo_restores_canary(operator: Operator) -> None:
    await start(operator)
    old_ids = (await ask(operator, "tiny")).ids
    old_spec = await operator.cluster.read_record(operator.cluster.keys.pool_spec("tiny"), PoolSpec)
    operator.template["engineArgs"] = ["--sim-fault", "wrong_token:on=true"]
    operator.spec["canary"] = {"prompt": "A lease expires"}
    await operator.apply()
    await promote(operator)
    assert (await ask(operator, "tiny")).ids != old_ids

    await operator.infctl("rollout", "undo", POOL, "--yes")
    assert (await ask(operator, "tiny")).ids == old_ids
    spec = await operator.cluster.read_record(operator.cluster.keys.pool_spec("tiny"), PoolSpec)
    assert replace(spec, change_note=old_spec.change_note) == old_spec  # the undo has its own note


@pytest.mark.simulated
async def test_replacement_after_revert(operator: Operator, tmp_path: Path) -> None:
    first = await start(operator)
    operator.spec |= {"aliases": ["prod"], "canary": {"prompt": "A lease expires"}}
    await operator.roll_out()
    assert await operator.launches() == {first.launch}

    (tmp_path / "kv").mkdir()
    operator.spec |= {"model": "v2", "aliases": ["new"], "canary": {"answer": [1, 2, 3]}}
    operator.spec["kvStore"] = {"path": str(tmp_path / "kv")}
    await operator.roll_out(code=1)
    await operator.infctl("scale", POOL, "--replicas", "2", "--yes")
    await operator.cluster.settled("reverted")
    endpoints = (await operator.endpoints()).values()
    assert [(endpoint.model, endpoint.kv_identity) for endpoint in endpoints] == [("tiny", "")] * 2
    await await_names(operator, "tiny", "prod")
    assert (await ask(operator, "prod")).done
    assert "outdated" not in (await operator.infctl("get", "groups")).lower()


@pytest.mark.simulated
async def test_history_without_settings(operator: Operator) -> None:
    """0.2.0 stored no settings."""
    cluster = operator.cluster
    old_replica = await start(operator)
    operator.spec["model"] = "v2"
    await operator.apply()
    await await_canary(operator)
    status = await cluster.pool_status()
    history = [replace(revision, settings=None) for revision in status.history]
    await cluster.store.put(cluster.keys.pool_status("tiny"), encode(replace(status, history=history)))

    async def is_recovered() -> bool:
        return (await cluster.pool_status()).history == status.history

    await until(is_recovered, 60, "the controller has recovered the settings")
    assert (await crash(operator, old_replica)).model == "tiny"


@pytest.mark.simulated
async def test_promotion_applies_once(operator: Operator) -> None:
    """A to B and back to A are two canary rollouts in a row; only the first is promoted by hand."""
    await start(operator)
    operator.template["maxRunning"] = 32
    await operator.apply()
    await await_canary(operator)
    await promote(operator)

    operator.template["maxRunning"] = 64
    await operator.apply()
    await await_canary(operator)
    operator.spec["rollout"]["autoPromote"] = True
    await operator.roll_out()

    operator.template["maxRunning"] = 32
    operator.spec["rollout"]["autoPromote"] = False
    await operator.apply()
    await await_canary(operator)
