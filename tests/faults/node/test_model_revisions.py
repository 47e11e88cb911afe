"""An endpoint's revision and limits come from the content of the weights and from the running engine."""

import json
import shutil
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from infctl.ports.store import Delete
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.warmup import PROMPT as WARMUP_PROMPT
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

FAST = ("--sim-decode-seconds", "0.001")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("revisions"), (), stops_groups=False) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    """Provide the cluster without groups."""
    yield shared
    for kv in (await shared.store.range(shared.keys.groups)).kvs:
        if kv.key.endswith("/spec"):
            await shared.store.txn([], [Delete(kv.key)])

    async def is_empty() -> bool:
        return not (await shared.get(shared.admin + "/v1/status"))["routable"]

    await until(is_empty, 30, "no group serves")


def write_sharded_model(folder: Path, weights: bytes, config: dict[str, Any] | None = None) -> str:
    write_model(folder)
    (folder / "model.safetensors.index.json").write_text("{}")
    (folder / "model-00001-of-00001.safetensors").write_bytes(weights)
    if config is not None:
        (folder / "config.json").write_text(json.dumps(config))
    return str(folder)


async def start(cluster: Cluster, group: str, model: str, arguments: Sequence[str] = (), **spec: Any) -> None:
    await cluster.apply_groups([group], tp=1, sim=[*FAST, *arguments], modelPath=model, **spec)


async def chat(cluster: Cluster, **fields: Any) -> tuple[int, Any]:
    body = {"model": "tiny", "messages": [{"role": "user", "content": "hello"}], "temperature": 0, **fields}
    async with aiohttp.ClientSession() as http, http.post(f"{cluster.url}/v1/chat/completions", json=body) as response:
        return response.status, await response.json()


async def test_a_fine_tune_serves_beside_its_base(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.apply_groups(["a", "b"], tp=1, sim=FAST, modelPath=write_sharded_model(tmp_path / "base", b"base"))
    base, _ = await cluster.ready("a", "b")
    # it answers differently
    await start(cluster, "tuned", write_sharded_model(tmp_path / "tuned", b"tune"), ["--sim-seed", "7"])
    (tuned,) = await cluster.ready("tuned")
    assert tuned.revision != base.revision and tuned.legacy_revision == base.legacy_revision
    assert not await cluster.events("answer.differs")


async def test_context_length_comes_from_engine(cluster: Cluster, tmp_path: Path) -> None:
    configs = {
        "gemma": {"vocab_size": 1364, "text_config": {"model_type": "sim_text"}},
        "seq": {"vocab_size": 1364, "seq_length": 32768},
        "nested": {"llm_config": {"vocab_size": 1364, "max_position_embeddings": 32768}},
    }
    for name, config in configs.items():
        await start(cluster, name, write_sharded_model(tmp_path / name, b"w", config))
    endpoints = await cluster.ready(*configs)
    assert [(e.context_length, e.vocab_size) for e in endpoints] == [(2048, 1364), (32768, 1364), (32768, 1364)]
    assert (await chat(cluster, max_tokens=2))[0] == 200


async def test_unlimited_chat_fits_small_kv_pool(cluster: Cluster, tmp_path: Path) -> None:
    arguments = ["--max-total-tokens", "200", "--speculative-algorithm", "EAGLE"]
    await start(cluster, "small", write_sharded_model(tmp_path, b"w"), arguments)
    (endpoint,) = await cluster.ready("small")
    status, answer = await chat(cluster)
    assert (endpoint.context_length, status) == (196, 200)
    assert 190 < answer["usage"]["total_tokens"] <= 196


async def test_shared_kv_is_bound_to_weights_adapters_and_dtype(cluster: Cluster, tmp_path: Path) -> None:
    base = write_sharded_model(tmp_path / "base", b"base")
    tuned = write_sharded_model(tmp_path / "tuned", b"tune")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_model.safetensors").write_text(name)
    copy = str(shutil.copytree(base, tmp_path / "copy"))
    storage = ["--hicache-storage-backend", "file"]
    adapter, other_adapter = (["--lora-paths", f"sql={tmp_path / name}"] for name in ("one", "two"))
    groups = {
        "first": (base, [*storage, *adapter]),
        "same": (copy, [*storage, *adapter]),
        "weights": (tuned, [*storage, *adapter]),
        "adapter": (base, [*storage, *other_adapter]),
        "dtype": (base, [*storage, *adapter, "--dtype", "float16"]),
        "private": (base, adapter),
    }
    for name, (model, arguments) in groups.items():
        await start(cluster, name, model, arguments, revision="one-label")
    first, same, *others, private = (endpoint.cache_salt for endpoint in await cluster.ready(*groups))
    assert first == same and not private
    assert len({first, *others} - {""}) == 4
    # The daemon's probes are in the prefix cache under the salt, and only there.
    body = {"input_ids": WARMUP_PROMPT, "sampling_params": {"max_new_tokens": 1}}
    cached = [await post(cluster, "first", "/generate", body | salt) for salt in ({}, {"cache_salt": first})]
    assert [reply["meta_info"]["cached_tokens"] > 0 for reply in cached] == [False, True]


async def post(cluster: Cluster, group: str, path: str, body: dict[str, Any], *, admin: bool = False) -> Any:
    """Send a request to the group's engine directly."""
    endpoint = await cluster.endpoint(group)
    kv = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint is not None and kv is not None
    secret = decode(Secret, kv.value)
    headers = {"authorization": f"Bearer {secret.admin_key if admin else secret.api_key}"}
    async with aiohttp.ClientSession(headers=headers) as http, http.post(endpoint.url + path, json=body) as response:
        assert response.status == 200
        return await response.json()


async def test_launch_is_adopted_from_a_state_file_of_0_1_0(cluster: Cluster, tmp_path: Path) -> None:
    await start(cluster, "old", write_sharded_model(tmp_path, b"old"), ["--max-total-tokens", "300"])
    (before,) = await cluster.ready("old")
    cluster.processes["noded"].send_signal(signal.SIGKILL)
    cluster.processes["noded"].wait(5)
    # Leave engine, state file and endpoint as that release would have.
    await post(cluster, "old", "/update_weight_version", {"new_version": before.legacy_revision}, admin=True)
    file = cluster.folder / "node" / "groups" / "old.json"
    state = json.loads(file.read_text())
    del state["token_limit"], state["cache_salt"]
    newer = ("content", "legacy", "labelled", "legacy_exact")
    state["model"] = {k: v for k, v in state["model"].items() if k not in newer} | {"revision": before.legacy_revision}
    file.write_text(json.dumps(state))
    await cluster.store.txn([], [Delete(cluster.keys.endpoint("old"))])
    cluster.start_daemon()

    async def read_complete_endpoint() -> EndpointRecord | None:
        endpoint = await cluster.endpoint("old")
        return endpoint if endpoint and endpoint.context_length == 300 else None

    after = await until(read_complete_endpoint, 60, "the endpoint has the engine's limit")
    assert (after.launch, after.revision) == (before.launch, before.legacy_revision)
    await cluster.ready("old")
    assert (await chat(cluster))[0] == 200
    assert (await cluster.status("old")).reason == ""
