"""Real embedding and rerank models on SGLang, with and without infctl."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import httpx

from infctl.adapters.free_port import free_port
from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_python

EMBEDDING_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
RERANK_MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
FLAGS = (
    "--device", "cpu", "--attention-backend", "torch_native", "--dtype", "float32", "--disable-radix-cache",
    "--chunked-prefill-size", "-1", "--max-total-tokens", "8192", "--mem-fraction-static", "0.3",
    "--max-running-requests", "64", "--served-model-name", "mini",
)  # fmt: skip
START_SECONDS = 900
_DOWNLOAD = """import sys, huggingface_hub
print(huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=["*.json", "*.txt", "model.safetensors"]))"""


def download(model: str) -> str:
    return subprocess.check_output([SGLANG_PYTHON, "-c", _DOWNLOAD, model], text=True, timeout=START_SECONDS).strip()


@contextlib.contextmanager
def run_plain(folder: Path, model_path: str, *flags: str) -> Iterator[str]:
    """Run SGLang alone, and yield its URL."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    python = fast_python(folder / "plain", fork=True, architecture="bert")
    argv = [str(python), "-m", "sglang.launch_server", "--model-path", model_path, "--port", str(port), *FLAGS, *flags]
    log_path = folder / "plain.log"
    with log_path.open("w") as log:
        engine = subprocess.Popen([*argv, "--sleep-on-idle"], stdout=log, stderr=log, start_new_session=True)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not _is_ready(url):
            assert engine.poll() is None and time.monotonic() < deadline, log_path.read_text()[-3000:]
            time.sleep(1)
        yield url
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(engine.pid, signal.SIGKILL)
        engine.wait()


@contextlib.contextmanager
def run_served(folder: Path, model_path: str, *flags: str) -> Iterator[Home]:
    """Run the same engine under `infctl serve`."""
    home = Home(folder)
    python = fast_python(folder / "served", fork=True, architecture="bert")
    with serving(home, model_path, "--python", str(python), *FLAGS, *flags):
        yield home


def _is_ready(url: str) -> bool:
    try:
        return httpx.get(f"{url}/ready", trust_env=False, verify=False).is_success
    except httpx.TransportError:
        return False
