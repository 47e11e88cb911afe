"""Starts the routers that the gateway is compared with, each from the environment that `make peers` built.

The two Rust routers use the same engine as the gateway. Dynamo works only with its own workers, so it gets its mock
worker, whose CPU time is counted too.
"""

import asyncio
import os
import ssl
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import psutil

from infctl.adapters.free_port import free_ports
from infctl.config.context import cache_home
from infctl.ports.tls import TlsFiles

READY_SECONDS = 60.0


@dataclass
class Peer:
    """A running router. `pids` are grouped by component."""

    name: str
    port: int
    version: str
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    @property
    def pids(self) -> dict[str, list[int]]:
        return {part: tree(process.pid) for part, process in self.processes.items()}

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(5)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(5)


@dataclass(frozen=True)
class Place:
    """A peer's start-up parameters: a working folder, and the engines' URLs, their API key and model."""

    folder: Path
    url: str
    key: str
    model: Path
    more_urls: tuple[str, ...] = ()
    policy: str = "round_robin"
    tls: TlsFiles | None = None  # for clients and engines
    flags: tuple[str, ...] = ()


def tree(pid: int) -> list[int]:
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def absent(name: str) -> str:
    """Return why a peer is unavailable, or "" if it is installed."""
    home = cache_home() / "peers" / name
    if (reason_file := home / "absent").exists():
        return reason_file.read_text().strip()
    return "" if (home / "recipe").exists() else "not installed: make peers"


def version(name: str) -> str:
    """Return the installed version of a peer."""
    packages = (cache_home() / "peers" / name / "lib").glob(f"python3*/site-packages/{_PACKAGE[name]}-*.dist-info")
    return next(packages).name.split("-")[1].removesuffix(".dist")


def spawn(name: str, part: str, arguments: list[str], place: Place) -> subprocess.Popen[bytes]:
    """Start `python -m WORDS` in the peer's environment, logging to the working folder."""
    env = {**os.environ, "HOME": str(place.folder), "DYN_FILE_KV": str(place.folder / "dynamo"), "DYN_LOG": "warn"}
    env.pop("PYTHONPATH", None)
    if place.tls:
        env["SSL_CERT_FILE"] = str(place.tls.ca)  # its discovery of workers ignores --ca-cert-paths
    command = [str(cache_home() / "peers" / name / "bin" / "python"), "-m", *arguments]
    with (place.folder / f"{name}-{part}.log").open("wb") as log:
        return subprocess.Popen(command, env=env, stdout=log, stderr=log)


async def start(name: str, place: Place) -> Peer:
    """Start a peer. Raises TimeoutError, with the tail of its logs, if it does not become ready."""
    port, metrics_port = free_ports(2)
    peer = Peer(name.replace("-", "_"), port, version(name))
    for part, arguments in _COMMANDS[name](place, port, metrics_port).items():
        peer.processes[part] = spawn(name, part, arguments, place)
    try:
        await _wait_ready(peer, place)
    except TimeoutError:
        peer.stop()
        logs = [(place.folder / f"{name}-{part}.log").read_text(errors="replace") for part in peer.processes]
        raise TimeoutError(f"{name} is not ready: {' … '.join(log[-500:] for log in logs)}") from None
    except BaseException:
        peer.stop()
        raise
    return peer


async def _wait_ready(peer: Peer, place: Place) -> None:
    """Wait until the peer completes a request."""
    path = "/v1/completions" if peer.name == "dynamo" else "/generate"
    body = {"model": "tiny", "max_tokens": 1, "prompt": [300, 301]}
    if path == "/generate":
        body = {"input_ids": [300, 301], "sampling_params": {"max_new_tokens": 1}}
    url = f"{'https' if place.tls else 'http'}://127.0.0.1:{peer.port}{path}"
    tls = ssl.create_default_context(cafile=place.tls.ca if place.tls else None)
    deadline = time.monotonic() + READY_SECONDS
    headers = {"authorization": f"Bearer {place.key}"}
    async with aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(total=5)) as http:
        while time.monotonic() < deadline:
            try:
                async with http.post(url, json=body, ssl=tls) as answer:
                    if answer.status == 200:
                        return
            except aiohttp.ClientError, TimeoutError:
                pass
            await asyncio.sleep(0.3)
    raise TimeoutError


def _router(module: str) -> Callable[[Place, int, int], dict[str, list[str]]]:
    def commands(place: Place, port: int, metrics: int) -> dict[str, list[str]]:
        listen = ["--host", "127.0.0.1", "--port", str(port)]
        listen += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(metrics)]
        workers = ["--worker-urls", place.url, *place.more_urls, "--policy", place.policy]
        workers += ["--api-key", place.key] if place.key else []
        if tls := place.tls:
            listen += ["--tls-cert-path", str(tls.cert), "--tls-key-path", str(tls.key), "--ca-cert-paths", str(tls.ca)]
        return {"proxy": [f"{module}.launch_router", *listen, *workers, "--log-level", "warn", *place.flags]}

    return commands


def _dynamo(place: Place, port: int, _: int) -> dict[str, list[str]]:
    model = ["--model-path", str(place.model), "--model-name", "tiny", "--kv-bytes-per-token", "1024"]
    return {
        "proxy": ["dynamo.frontend", "--http-host", "127.0.0.1", "--http-port", str(port), *DYNAMO_PLANES],
        "worker": ["dynamo.mocker", *model, "--max-num-seqs", "2048", *DYNAMO_PLANES],
    }


DYNAMO_PLANES = ("--discovery-backend", "file", "--request-plane", "tcp", "--event-plane", "zmq")
_PACKAGE = {"sglang-router": "sglang_router", "smg": "smg", "dynamo": "ai_dynamo"}
_COMMANDS = {"sglang-router": _router("sglang_router"), "smg": _router("smg"), "dynamo": _dynamo}
NAMES = tuple(_COMMANDS)
