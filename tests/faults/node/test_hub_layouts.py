"""Downloads of models with subfolders or in Mistral's layout, also into caches that release 0.4.0 left incomplete."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from infctl.adapters.hub_cache import find_cache
from infctl.domain.engine.hub import Repo
from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import PoolSpec
from infctl_daemon.engine.canary import Canary
from infctl_daemon.engine.digests import content_revision
from infctl_daemon.engine.identity import identify
from infctl_daemon.node.context import Downloads
from infctl_daemon.node.launch.hub import remove, resolve, snapshot_of, state_folder
from infctl_daemon.node.model_report import _scan_cache
from infctl_daemon.proc.host_checks import check_model
from tests.support.fakes.hub import hub_serving

pytestmark = pytest.mark.faults

CONFIG = b'{"model_type": "gemma3_text", "vocab_size": 512}'
USUAL = {"config.json": CONFIG, "tokenizer.json": b"{}", "model.safetensors": b"usual"}
MISTRAL = {"params.json": b'{"vocab_size": 64}', "tokenizer.json": b"{}", "consolidated.safetensors": b"mistral"}
GEMMA = USUAL | {"modules.json": b'[{"path": "2_Dense", "type": "sentence_transformers.models.Dense"}]'}
GEMMA["tokenizer_config.json"] = b'{"eos_token": "x"}'
DENSE = {"2_Dense/config.json": b'{"bias": false}', "2_Dense/model.safetensors": b"dense"}


@pytest.fixture
async def hub(tmp_path, monkeypatch):
    async with hub_serving("acme/tiny") as hub:
        hub.main = "a" * 40
        for name in ("HF_TOKEN", "HF_TOKEN_PATH", "HF_HUB_OFFLINE", "HF_HUB_CACHE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        yield hub


@pytest.fixture
def node(tmp_path):
    settings = SimpleNamespace(token_file="", cache_dir="")
    containers = SimpleNamespace(user=None)
    return SimpleNamespace(state_dir=tmp_path, downloads=Downloads(), hub=settings, containers=containers)


async def download(node, hub, **options):
    return Path(await snapshot_of(node, Repo(hub.repo, hub.main, **options), "", lambda _: None))


def write_old_download(node, hub, files):
    """Leave a snapshot and its receipt as 0.4.0 did."""
    folder = find_cache("") / f"models--{hub.repo.replace('/', '--')}/snapshots/{hub.main}"
    folder.mkdir(parents=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    state_folder(node).mkdir()
    receipt = state_folder(node) / f"{hub.repo.replace('/', '%2F')}@{hub.main}@.json"
    receipt.write_text(json.dumps({"snapshot": str(folder), "files": list(files)}))
    return folder


def is_reported_complete(node):
    return _scan_cache(find_cache(""), state_folder(node)).copies[0].is_complete


@pytest.mark.parametrize("variable", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
async def test_a_timeout_of_decades_is_accepted(node, hub, monkeypatch, variable):
    monkeypatch.setenv(variable, "1500000000")
    hub.keeps_alive = False  # the timeout overflows only while connecting
    hub.commits[hub.main] = USUAL
    assert (await download(node, hub) / "model.safetensors").read_bytes() == b"usual"


async def test_parts_are_downloaded_and_removed(node, hub):
    parts = ("audio_tokenizer/model.safetensors", "vit/clip/pytorch_model.bin", "dspark/config.json", "head.pt")
    copies = ("2_Dense/pytorch_model.bin", "onnx/config.json", "original/model.safetensors")
    hub.commits[hub.main] = GEMMA | DENSE | {name: name.encode() for name in parts + copies}
    await download(node, hub, tokenizer_only=True)
    assert set(hub.sent) == GEMMA.keys() - {"model.safetensors"}
    folder = await download(node, hub)
    assert set(hub.sent) == {*GEMMA, *DENSE, *parts}
    await remove(node, Repo(hub.repo, hub.main))
    assert not folder.exists()


@pytest.mark.parametrize(("old", "missing"), [(GEMMA, DENSE), (USUAL, {"audio_tokenizer/config.json": b"[]"})])
async def test_old_download_is_completed_once_and_keeps_its_revision(node, hub, old, missing):
    hub.commits[hub.main] = old | missing
    revision = content_revision(write_old_download(node, hub, old))
    assert identify(str(await download(node, hub))).revision == revision
    assert set(hub.sent) == set(missing) and is_reported_complete(node)
    requests = hub.requests
    await download(node, hub)
    assert hub.requests == requests


async def test_known_answer_from_wrong_vectors_does_not_bind_the_completed_model(node, hub):
    def answer_key(folder):
        canary = Canary(SimpleNamespace(task="embed"), identify(str(folder)), PoolSpec(name="p", model="m"), "n1")
        return canary._canary_request.revision

    folder = write_old_download(node, hub, USUAL)
    released_key = f"{content_revision(folder)}+embed"
    assert answer_key(folder) == released_key
    hub.commits[hub.main] = GEMMA | DENSE
    assert answer_key(await download(node, hub)) != released_key


async def test_old_download_starts_without_the_hub(node, hub):
    folder = write_old_download(node, hub, {"config.json": CONFIG, "vocab.txt": b"a", "model.safetensors": b"usual"})
    await hub.runner.cleanup()
    assert await download(node, hub) == folder


async def test_embedding_gemma_never_starts_without_its_layers(node, hub):
    folder = write_old_download(node, hub, GEMMA)
    await hub.runner.cleanup()
    assert not is_reported_complete(node)
    with pytest.raises(StartFailed, match="cannot download"):
        await download(node, hub)
    with pytest.raises(StartFailed, match="lacks 2_Dense/config"):
        identify(str(folder))


async def test_model_with_only_params_json(node, hub):
    hub.commits[hub.main] = MISTRAL
    assert await resolve(node, Repo(hub.repo)) == hub.main
    folder = await download(node, hub)
    assert check_model(folder) is None and identify(str(folder)).vocab_size == 64
    shutil.rmtree(state_folder(node))
    await hub.runner.cleanup()
    assert await download(node, hub) == folder


async def test_name_selects_mistrals_layout(node, hub):
    hub.repo = "acme/Mistral-Small-4-tiny"
    hub.commits[hub.main] = USUAL | MISTRAL
    write_old_download(node, hub, USUAL | {"params.json": MISTRAL["params.json"]})
    assert not is_reported_complete(node)
    await download(node, hub)
    assert hub.sent == ["consolidated.safetensors"] and is_reported_complete(node)
