"""Starts and stops the two engines that the conformance tests run on: the simulator and SGLang on CPUs.

Each engine runs in its own session, and only processes started here are signalled.
"""

import os
import re
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import pytest

from infctl.adapters.free_port import free_port
from infctl_daemon.engine.plugin import provide
from infctl_daemon.proc import kill, procfs
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_start

API_KEY = "key-of-the-pool"
ADMIN_KEY = "key-of-the-daemon"
REVISION = "rev-1"
NAME = "tiny"
CONTEXT = 4096
MAX_RUNNING = 4
MAX_QUEUED = 6
HEALTH_TIMEOUT = 5  # seconds until /health fails; the default is 20
START_SECONDS = {"sim": 45.0, "sglang": 360.0}


DIAGNOSTICS = ("SGLANG_PYSPY_DUMP_BEFORE_CRASH", "SGLANG_CUDA_COREDUMP_BEFORE_CRASH")

_COMMON = [
    "--host", "127.0.0.1", "--random-seed", "1", "--weight-version", REVISION,
    "--served-model-name", NAME, "--api-key", API_KEY, "--admin-api-key", ADMIN_KEY,
    "--max-running-requests", str(MAX_RUNNING), "--max-queued-requests", str(MAX_QUEUED),
    "--watchdog-timeout", "60", "--load-snapshot-publish-interval", "1", "--sleep-on-idle",
]  # fmt: skip
_SGLANG = [
    "--device", "cpu", "--attention-backend", "torch_native", "--sampling-backend", "pytorch",
    "--dtype", "float32",  # in bfloat16 a continuation may differ from the uninterrupted run by rounding
    "--mem-fraction-static", "0.1", "--max-total-tokens", "20000", "--dist-timeout", "60", "--enable-cache-report",
    "--enable-custom-logit-processor",
]  # fmt: skip
real_engine = pytest.mark.parametrize("kind", ["sglang"], indirect=True)


def command(kind: str, model: Path, port: int, flags: Sequence[str] = ()) -> list[str]:
    """The command line of one engine."""
    tail = ["--model-path", str(model), "--port", str(port), *_COMMON, *flags]
    if kind == "sim":
        return [sys.executable, "-m", "infctl_daemon.engine.sim", *tail, "--sim-decode-seconds", "0.01", "--sim-recite"]
    return [str(SGLANG_PYTHON), "-m", "sglang.launch_server", *tail, *_SGLANG]


def environment(kind: str, *, diagnostics: bool) -> dict[str, str]:
    """Return an engine's environment. With `diagnostics`, SGLang's crash dumps keep their default, which is on."""
    env = {**os.environ, "SGLANG_HEALTH_CHECK_TIMEOUT": str(HEALTH_TIMEOUT)}
    if kind == "sglang":
        env |= fast_start() | {
            "SGLANG_USE_CPU_ENGINE": "1",
            "SGLANG_NCCL_SO_PATH": "/nonexistent",
            "SGLANG_CPU_OMP_THREADS_BIND": "0|1",
            "HF_HUB_OFFLINE": "1",
            "TOKENIZERS_PARALLELISM": "false",
        }
    for name in DIAGNOSTICS:
        env.pop(name, None)
        if not diagnostics:
            env[name] = "0"
    env.pop("PROMETHEUS_MULTIPROC_DIR", None)
    return env


@dataclass
class Engine:
    """One running engine; `trust` is there where it speaks TLS."""

    kind: str
    process: subprocess.Popen[bytes]
    port: int
    log: Path
    pids: dict[str, int] = field(default_factory=dict)
    frozen: set[int] = field(default_factory=set)
    began: float = field(default_factory=time.time)
    trust: ssl.SSLContext | None = None

    @property
    def url(self) -> str:
        return f"{'https' if self.trust else 'http'}://127.0.0.1:{self.port}"

    @property
    def old(self) -> bool:
        """Tell whether this is SGLang 0.5.23. The simulator behaves as 1.0.1."""
        return self.kind == "sglang" and os.environ.get("SGLANG") == "0.5.23"

    @property
    def alive(self) -> bool:
        return self.process.poll() is None

    def client(self, key: str | None = API_KEY, timeout: float = 60.0) -> httpx.AsyncClient:
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        return httpx.AsyncClient(base_url=self.url, headers=headers, timeout=timeout, verify=self.trust or True)

    def admin(self) -> httpx.AsyncClient:
        return self.client(ADMIN_KEY)

    def send(self, name: str, number: signal.Signals) -> None:
        """Signals one process of the tree: "0", "1", "detokenizer" or "main"."""
        pid = self.pids[name]
        os.kill(pid, number)
        if number == signal.SIGSTOP:
            self.frozen.add(pid)
        elif number == signal.SIGCONT:
            self.frozen.discard(pid)

    def survivors(self) -> list[str]:
        """Names of the processes that are still there (a zombie is not)."""
        return [name for name, pid in self.pids.items() if _state(pid) not in (None, "Z", "X")]

    def end(self) -> None:
        """Kills whatever is left of this engine, and removes what it leaves in /dev/shm."""
        mapped = set().union(*(procfs.shared_memory(pid) for pid in self.pids.values()))
        for name in ("main", *self.pids):
            pid = self.pids.get(name)
            if pid is not None and _state(pid) not in (None, "Z", "X"):
                os.kill(pid, signal.SIGKILL)
        if self.alive:
            self.process.kill()
        self.process.wait(timeout=30)
        deadline = time.monotonic() + 30
        while self.survivors() and time.monotonic() < deadline:
            time.sleep(0.05)
        kill.remove_from_shm(kill.left_in_shm(mapped, frozenset(self.pids.values()), self.began))


def _state(pid: int) -> str | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    return stat.rpartition(")")[2].split()[0]


def children(pid: int) -> dict[str, int]:
    """Ranks and detokenizer of an engine, by their titles."""
    pids: dict[str, int] = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            parent = (entry / "stat").read_text(encoding="ascii", errors="replace").rpartition(")")[2].split()[1]
            title = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if int(parent) != pid:
            continue
        rank = re.match(r"(?:sim|sglang)::scheduler(?:_TP(\d+))?", title)
        if rank:
            pids[rank[1] or "0"] = int(entry.name)
        elif re.match(r"(?:sim|sglang)::detokenizer", title):
            pids["detokenizer"] = int(entry.name)
    return pids


def launch(
    kind: str, model: Path, folder: Path, *flags: str, diagnostics: bool = False, plugin: bool = False
) -> Engine:
    """Start an engine without waiting for it."""
    env = environment(kind, diagnostics=diagnostics)
    port = free_port()
    log = folder / f"{kind}-{port}.log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            command(kind, model, port, flags),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            env=provide(folder / "plugin", env) if plugin else env,
            start_new_session=True,
        )
    return Engine(kind, process, port, log, {"main": process.pid})


def wait_up(engine: Engine, path: str, names: set[str]) -> None:
    """Waits until `path` says 200; raises AssertionError with the end of the log when it does not get there."""
    deadline = time.monotonic() + START_SECONDS[engine.kind]
    while time.monotonic() < deadline and engine.alive:
        try:
            if httpx.get(engine.url + path, timeout=2, verify=engine.trust or True).status_code == 200:
                engine.pids.update(children(engine.process.pid))
                assert set(engine.pids) == names, engine.pids
                return
        except httpx.HTTPError:
            pass
        time.sleep(0.05 if engine.kind == "sim" else 0.5)
    engine.pids.update(children(engine.process.pid))
    engine.end()
    raise AssertionError(f"{engine.kind} did not start:\n" + engine.log.read_text(errors="replace")[-3000:])


def start(kind: str, model: Path, folder: Path, *, ranks: int = 1, diagnostics: bool = False) -> Engine:
    """Start an engine and wait until it is ready."""
    engine = launch(kind, model, folder, "--tp", str(ranks), diagnostics=diagnostics)
    wait_up(engine, "/ready", {"main", "detokenizer", *map(str, range(ranks))})
    return engine


async def answers(engine: Engine, path: str, seconds: float = 20.0) -> int | None:
    """Status of a GET, None when it did not answer in time; raises ConnectError when the port refuses."""
    async with engine.client(timeout=seconds) as client:
        try:
            return (await client.get(path)).status_code
        except httpx.ReadTimeout, httpx.RemoteProtocolError, httpx.ReadError:
            return None


async def refuses(engine: Engine) -> bool:
    try:
        await answers(engine, "/ready", 2.0)
    except httpx.ConnectError, httpx.ConnectTimeout:
        return True
    return False


async def ended(engine: Engine) -> bool:
    return engine.process.poll() is not None and not engine.survivors()


async def fresh(engine: Engine) -> None:
    """A warm prefix cache may change a near-tie of the real engine: each run begins with an empty one."""
    async with engine.admin() as admin:
        assert (await admin.post("/flush_cache")).status_code == 200
