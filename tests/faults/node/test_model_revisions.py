"""An endpoint's revision and limits come from the content of the weights and from the running engine."""

from __future__ import annotations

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
from infctl.store.records import EndpointRecord, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.warmup import PROMPT as WARMUP_PROMPT
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

FAST = ("--sim-decode-seconds", "0.001")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("revisions"), (), stops_groups=False) as made:
        yield made


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    """Provide the cluster without groups."""
    yield shared
    for kv in (await shared.store.range(shared.keys.groups)).kvs:
        if kv.key.endswith("/spec"):
            await shared.store.txn([], [Delete(kv.key)])

    async def gone() -> bool:
        return not (await shared.get(shared.admin + "/v1/status"))["routable"]

    await until(gone, 30, "no group serves")


def sharded(folder: Path, weights: bytes, config: dict[str, Any] | None = None) -> str:
    write_model(folder)
    (folder / "model.safetensors.index.json").write_text("{}")
    (folder / "model-00001-of-00001.safetensors").write_bytes(weights)
    if config is not None:
        (folder / "config.json").write_text(json.dumps(config))
    return str(folder)


async def start(cluster: Cluster, group: str, model: str, arguments: Sequence[str] = (), **spec: Any) -> None:
    await cluster.apply_groups([group], tp=1, sim=[*FAST, *arguments], modelPath=model, **spec)


async def chat(cluster: Cluster, **more: Any) -> tuple[int, Any]:
    body = {"model": "tiny", "messages": [{"role": "user", "content": "hello"}], "temperature": 0, **more}
    async with aiohttp.ClientSession() as http, http.post(f"{cluster.url}/v1/chat/completions", json=body) as got:
        return got.status, await got.json()


async def test_a_fine_tune_serves_beside_its_base(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.apply_groups(["a", "b"], tp=1, sim=FAST, modelPath=sharded(tmp_path / "base", b"base"))
    base, _ = await cluster.ready("a", "b")
    await start(cluster, "tuned", sharded(tmp_path / "tuned", b"tune"), ["--sim-seed", "7"])  # it answers differently
    (tuned,) = await cluster.ready("tuned")
    assert tuned.revision != base.revision and tuned.legacy_revision == base.legacy_revision
    assert not await cluster.events("answer.differs")


async def test_a_configuration_without_the_usual_keys_gets_the_engines_context(
    cluster: Cluster, tmp_path: Path
) -> None:
    configs = {
        "gemma": {"vocab_size": 1364, "text_config": {"model_type": "sim_text"}},
        "seq": {"vocab_size": 1364, "seq_length": 32768},
        "nested": {"llm_config": {"vocab_size": 1364, "max_position_embeddings": 32768}},
    }
    for name, config in configs.items():
        await start(cluster, name, sharded(tmp_path / name, b"w", config))
    endpoints = await cluster.ready(*configs)
    assert [(e.context_length, e.vocab_size) for e in endpoints] == [(2048, 1364), (32768, 1364), (32768, 1364)]
    assert (await chat(cluster, max_tokens=2))[0] == 200


async def test_a_chat_without_a_limit_fits_a_small_kv_pool_and_a_speculative_reserve(
    cluster: Cluster, tmp_path: Path
) -> None:
    arguments = ["--max-total-tokens", "200", "--speculative-algorithm", "EAGLE"]
    await start(cluster, "small", sharded(tmp_path, b"w"), arguments)
    (endpoint,) = await cluster.ready("small")
    status, answer = await chat(cluster)
    assert (endpoint.context_length, status) == (196, 200)
    assert 190 < answer["usage"]["total_tokens"] <= 196


async def test_shared_kv_is_bound_to_weights_adapters_and_dtype(cluster: Cluster, tmp_path: Path) -> None:
    base = sharded(tmp_path / "base", b"base")
    tuned = sharded(tmp_path / "tuned", b"tune")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_model.safetensors").write_text(name)
    copy = str(shutil.copytree(base, tmp_path / "copy"))
    storage = ["--hicache-storage-backend", "file"]
    one, two = (["--lora-paths", f"sql={tmp_path / name}"] for name in ("one", "two"))
    groups = {
        "first": (base, [*storage, *one]),
        "same": (copy, [*storage, *one]),
        "weights": (tuned, [*storage, *one]),
        "adapter": (base, [*storage, *two]),
        "dtype": (base, [*storage, *one, "--dtype", "float16"]),
        "private": (base, one),
    }
    for name, (model, arguments) in groups.items():
        await start(cluster, name, model, arguments, revision="one-label")
    first, same, *others, private = (endpoint.cache_salt for endpoint in await cluster.ready(*groups))
    assert first == same and not private
    assert len({first, *others} - {""}) == 4
    # The daemon's probes are in the prefix cache under the salt, and only there.
    body = {"input_ids": WARMUP_PROMPT, "sampling_params": {"max_new_tokens": 1}}
    cached = [await post(cluster, "first", "/generate", body | salt) for salt in ({}, {"cache_salt": first})]
    assert [one["meta_info"]["cached_tokens"] > 0 for one in cached] == [False, True]


async def post(cluster: Cluster, group: str, path: str, body: dict[str, Any]) -> Any:
    """Send a request to the group's engine directly."""
    endpoint = await cluster.endpoint(group)
    kv = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint is not None and kv is not None
    headers = {"authorization": f"Bearer {decode(Secret, kv.value).api_key}"}
    async with aiohttp.ClientSession(headers=headers) as http, http.post(endpoint.url + path, json=body) as got:
        assert got.status == 200
        return await got.json()


async def test_a_launch_of_the_first_release_is_adopted_with_its_content_revision_and_real_limit(
    cluster: Cluster, tmp_path: Path
) -> None:
    await start(cluster, "old", sharded(tmp_path, b"old"), ["--max-total-tokens", "300"])
    (before,) = await cluster.ready("old")
    cluster.processes["noded"].send_signal(signal.SIGKILL)
    cluster.processes["noded"].wait(5)
    # Leave engine, state file and endpoint as that release would have.
    await post(cluster, "old", "/update_weight_version", {"new_version": before.legacy_revision})
    file = cluster.folder / "node" / "groups" / "old.json"
    state = json.loads(file.read_text())
    del state["token_limit"], state["cache_salt"]
    newer = ("content", "legacy", "labelled", "legacy_exact")
    state["model"] = {k: v for k, v in state["model"].items() if k not in newer} | {"revision": before.legacy_revision}
    file.write_text(json.dumps(state))
    await cluster.store.txn([], [Delete(cluster.keys.endpoint("old"))])
    cluster.start_daemon()

    async def complete() -> EndpointRecord | None:
        found = await cluster.endpoint("old")
        return found if found and found.legacy_revision else None

    after = await until(complete, 60, "the endpoint has both revisions")
    assert (after.launch, after.context_length) == (before.launch, 300)
    assert (after.revision, after.legacy_revision) == (before.revision, before.legacy_revision)
    await cluster.ready("old")
    assert (await chat(cluster))[0] == 200
    assert (await cluster.status("old")).reason == ""
