"""`modelPath` as a Hugging Face model id, against a fake hub."""

import asyncio
import json
from pathlib import Path

import aiohttp
import msgspec
import psutil
import pytest

from infctl.store.records.cluster import EndpointRecord
from tests.support.clusters.cluster import running
from tests.support.clusters.loopback_hosts import hosts_cluster
from tests.support.clusters.noded import QUICK, node_cluster, until
from tests.support.clusters.standby import find_next_launch
from tests.support.fakes.hub import CHUNK, Hub
from tests.support.fakes.hub_model import REPO, UNNEEDED

pytestmark = pytest.mark.faults

TOKEN = "hf_" + "s3cret" * 5


def commit_of(endpoint: EndpointRecord) -> str:
    return Path(endpoint.tokenizer).parent.name


async def test_pool_stays_on_one_commit(hub: Hub, tmp_path: Path) -> None:
    first = hub.main
    hub.token = TOKEN
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(TOKEN + "\n")
    config = {"hub": {"tokenFile": str(tmp_path / "token"), "cacheDir": str(tmp_path / "cache")}}
    (tmp_path / "node.yaml").write_text(json.dumps(config))
    spec = {"modelPath": REPO, "health": {"warmup": False}}
    async with running(tmp_path, ("a",), tp=1, daemon=["--config", str(tmp_path / "node.yaml")], **spec) as cluster:
        chat = {"model": "tiny", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
        async with (
            aiohttp.ClientSession() as http,
            http.post(f"{cluster.url}/v1/chat/completions", json=chat) as response,
        ):
            assert response.status == 200
        assert "model.safetensors" in hub.sent and not UNNEEDED.keys() & set(hub.sent)

        second = hub.push(tmp_path / "upstream", {"model.safetensors": b"second"})
        requests = hub.requests
        await cluster.apply_groups(["b"], tp=1, sim=(), **spec)
        a, b = await cluster.ready("a", "b")
        assert commit_of(a) == commit_of(b) == first and a.tokenizer.startswith(str(tmp_path / "cache"))
        assert hub.requests == requests

        await cluster.apply_groups(["c"], tp=1, sim=(), **{**spec, "modelPath": f"{REPO}@{second}"})
        (c,) = await cluster.ready("c")
        assert commit_of(c) == second and c.revision != a.revision

        stored = (await cluster.store.range(cluster.keys.root)).kvs
        engine = (await cluster.tree("a"))[0]
        texts = [cluster.log("noded"), *(kv.value.decode() for kv in stored), str(engine.environ())]
        assert not any(TOKEN in text for text in texts)


async def test_cached_model_starts_while_hub_is_down(hub: Hub, tmp_path: Path) -> None:
    for name in ("online", "offline"):
        async with node_cluster(tmp_path / name) as cluster:
            await cluster.apply(cluster.spec(model_path=REPO, tp=1))
            assert commit_of(await cluster.ready()) == hub.main
        await hub.runner.cleanup()


async def test_crashed_engine_loads_its_commit_while_etcd_is_frozen(hub: Hub, tmp_path: Path) -> None:
    async with running(tmp_path, ("a",), tp=1, modelPath=REPO, health={"warmup": False}) as cluster:
        (before,) = await cluster.ready("a")
        hub.push(tmp_path / "upstream", {"model.safetensors": b"second"})
        rank = await cluster.rank("a", 0)
        cluster.etcd.freeze()
        rank.kill()
        main = await find_next_launch(cluster)
        cluster.etcd.thaw()
        (after,) = await cluster.ready("a", above=before.generation)
        assert ((await cluster.tree("a"))[0].pid, commit_of(after)) == (main.pid, commit_of(before))


async def test_hub_refusal_fails_the_group_at_once(hub: Hub, tmp_path: Path) -> None:
    async with node_cluster(tmp_path) as cluster:

        async def assert_refused(group: str, model: str, why: str) -> None:
            await cluster.apply(cluster.spec(group, model_path=model))
            status = await cluster.status(group, phase="failed")
            assert (status.reason, status.restarts) == ("model-refused", 0)
            assert model in status.message and why in status.message

        await assert_refused("a", "acme/typo", "does not exist")
        await assert_refused("b", f"{REPO}@v9", "no such branch, tag or commit")
        hub.token = TOKEN
        await assert_refused("c", REPO, "gated, and the daemon has no token")


@pytest.mark.cold_start
async def test_delete_cancels_download(hub: Hub, tmp_path: Path) -> None:
    hub.push(tmp_path / "upstream", {"model.safetensors": bytes(20 * CHUNK)})
    hub.flowing.clear()
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec(model_path=REPO))

        async def is_downloading() -> bool:
            message = (await cluster.status(phase="spawning")).message
            return "of 210 MB" in message and ": 0%" not in message

        await until(is_downloading)
        assert cluster.noded.process is not None
        (child,) = psutil.Process(cluster.noded.process.pid).children()
        await cluster.delete("a")
        await cluster.status(phase="idle")
        assert not child.is_running()
        assert not list((tmp_path / "hf").rglob("*.incomplete"))


@pytest.mark.long
async def test_download_may_outlast_load_deadline(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pinned = hub.push(tmp_path / "upstream", {"model.safetensors": bytes(12 * CHUNK)})
    async with hosts_cluster(tmp_path, ("a", "b")) as cluster:
        await cluster.apply(cluster.spec("alone", node="a", model_path=REPO, tp=1))
        await cluster.ready("alone")
        member = cluster.daemons["b"]
        await member.close()
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-of-b"))
        member.start()
        hub.push(tmp_path / "upstream", {"model.safetensors": b"main has moved"})
        hub.flowing.clear()
        deadline = msgspec.structs.replace(QUICK, load_deadline=15.0)
        await cluster.apply(cluster.spread(over=("a", "b"), model_path=REPO, restart=deadline))

        async def is_downloading() -> bool:
            return f"b is waiting (downloading {REPO}@{pinned[:12]}" in (await cluster.status("g")).message

        await until(is_downloading)
        await asyncio.sleep(deadline.load_deadline)
        hub.flowing.set()
        assert commit_of(await cluster.ready("g")) == pinned
        assert (await cluster.status("g", phase="ready")).restarts == 0
