"""A tiny model on the stand-in for the Hugging Face hub, and commands for a cluster that downloads it."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from infctl_daemon.engine.sim.model import write_model
from tests.support.fakes.hub import Hub, hub_serving

REPO = "acme/tiny"
UNNEEDED = dict.fromkeys(("README.md", "pytorch_model.bin", "consolidated.safetensors", "onnx/config.json"), b"no")


@pytest.fixture
async def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Hub]:
    """Daemons started after this use the stand-in and an empty cache."""
    write_model(tmp_path / "upstream")
    async with hub_serving(REPO) as hub:
        hub.push(tmp_path / "upstream", {"model.safetensors": b"first", **UNNEEDED})
        for name in ("HF_TOKEN", "HF_TOKEN_PATH", "HF_HUB_OFFLINE", "HF_HUB_CACHE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        yield hub


async def run(cluster, *arguments, code=0):
    actual, out, err = await cluster.cli(*arguments, timeout=200)
    assert actual == code, out + err
    return out + err


def push(cluster, **files):
    return cluster.hub.push(cluster.folder / "upstream", {f"{name}.safetensors": data for name, data in files.items()})
