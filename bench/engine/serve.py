"""Measures how much `infctl serve` adds to the engine's own start. The target is at most 5 s.

`plain` is the engine alone, until `/ready` answers. `first` is `infctl serve --detach` without earlier state, and
`again` with it, until the command returns. All get the same flags and one replica. `added_s` is the difference of the
medians.

  --sglang   real SGLang on the CPU with SmolLM2-135M, given by its Hugging Face id (default: the simulated engine,
             whose short and steady start shows the difference more precisely). Download the model before.
"""

import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import httpx
import yaml

from bench.harness.report import make_report
from infctl.adapters.free_port import free_port
from infctl.domain.engine import cores

TARGET_S = 5.0
DEADLINE = 900.0
REAL = ("HuggingFaceTB/SmolLM2-135M-Instruct", "--device", "cpu", "--dtype", "float32", "--max-total-tokens", "8192")
MODULES = {"sglang": "sglang.launch_server", "sim": "infctl_daemon.engine.sim"}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    real = "--sglang" in args
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        seconds = measure(Path(folder), real, 1 if quick else 2 if real else 7)
    plain = statistics.median(seconds["plain"])
    results: dict[str, Any] = {"plain": {"seconds": seconds["plain"]}}
    ratios = {}
    for name in ("first", "again"):
        median = statistics.median(seconds[name])
        results[name] = {
            "seconds": seconds[name],
            "added_s": round(median - plain, 2),
            "met": median - plain <= TARGET_S,
        }
        ratios[f"{name}/plain"] = round(median / plain, 2)
    return make_report(results, ["infctl", "sglang" if real else "sim"], ratios)


def infctl(root: Path, *arguments: str) -> str:
    """Run a command with its state and contexts under `root`."""
    env = {**os.environ, "XDG_STATE_HOME": str(root / "state"), "XDG_CONFIG_HOME": str(root / "config")}
    argv = [sys.executable, "-m", "infctl.cli.entry", *arguments]
    process = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=DEADLINE)
    if process.returncode:
        raise RuntimeError(process.stderr)
    return process.stdout


def plan_engine(root: Path, real: bool, *flags: str) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Return the arguments of `infctl serve`, and the spec with which `plain_start` runs the same engine."""
    if not real:
        subprocess.run(
            [sys.executable, "-m", f"{MODULES['sim']}.model", root / "model"], check=True, capture_output=True
        )
    arguments: tuple[str, ...] = REAL if real else (str(root / "model"), "--engine", "sim")
    arguments += flags
    template = yaml.safe_load(infctl(root, "serve", *arguments, "--dry-run"))["spec"]["template"]
    if template["env"].get(cores.BIND) == cores.AUTO:
        template["env"] |= cores.binding([sorted(os.sched_getaffinity(0))])
    return arguments, template


def measure(root: Path, real: bool, rounds: int) -> dict[str, list[float]]:
    arguments, template = plan_engine(root, real)
    seconds: dict[str, list[float]] = {"plain": [], "first": [], "again": []}
    for _ in range(rounds):
        seconds["plain"].append(plain_start(template))
        shutil.rmtree(root / "state", ignore_errors=True)
        for name in ("first", "again"):
            began = time.monotonic()
            try:
                infctl(root, "serve", *arguments, "--port", "0", "--detach")
                seconds[name].append(round(time.monotonic() - began, 2))
            finally:
                infctl(root, "serve", "--stop")
    return seconds


def plain_start(spec: dict[str, Any]) -> float:
    """Start a group's engine without infctl, and return the seconds until it is ready."""
    port = free_port()
    argv = [spec["python"], "-m", MODULES[spec["engine"]], "--model-path", spec["modelPath"], "--port", str(port)]
    argv += spec["engineArgs"]
    quiet = subprocess.DEVNULL
    with httpx.Client(trust_env=False) as client:
        began = time.monotonic()
        engine = subprocess.Popen(
            argv, env=os.environ | spec["env"], stdout=quiet, stderr=quiet, start_new_session=True
        )
        try:
            while engine.poll() is None and time.monotonic() - began < DEADLINE:
                try:
                    if client.get(f"http://127.0.0.1:{port}/ready").status_code == 200:
                        return round(time.monotonic() - began, 2)
                except httpx.TransportError:
                    pass
                time.sleep(0.05)
            raise RuntimeError(f"the engine did not become ready: {' '.join(argv)}")
        finally:
            if engine.poll() is None:
                os.killpg(engine.pid, signal.SIGKILL)
            engine.wait()
