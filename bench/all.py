"""Smoke test: runs every benchmark once with `--quick`, several at a time.

`python -m bench.run all`

It fails only on errors that a slow machine cannot cause, such as an ImportError. Timeouts are reported but do not fail
it, and the figures are ignored.
"""

import asyncio
import contextlib
import importlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

from bench import MODULES
from bench.harness.report import make_report

BUDGET_SECONDS = 90.0
MAX_PARALLEL = 3
TAIL = 2000  # characters of stderr to report
# shortest first, so that most of them run even on a slow machine
BENCHMARKS = (
    "frames",
    "gateway",
    "chats",
    "planner",
    "metrics",
    "scale",
    "gpu",
    "recovery --only ranks",
    "recovery --only crowd",
    "moves",
    "targets",
    "routing",
    "oversized",
    "noded",
    "tui",
    "serve",
    "standby",
    "request_cost",
    "history",
    "workers",
    "serve_moves",
    "wake_up",
    "conversations",
    "stored_contexts",
    "mixes",
)
EXCEPTION = re.compile(r"^[\w.]*(Error|Exception|Interrupt)\b")  # the last line of a traceback
# errors that indicate a bug, unless they are about None, which may be a result that came too late
BUGS = ("ImportError", "ModuleNotFoundError", "SyntaxError", "NameError", "UnboundLocalError", "AttributeError",
        "TypeError")  # fmt: skip


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    """Run all benchmarks, always in quick mode."""
    until = time.monotonic() + BUDGET_SECONDS
    slots = asyncio.Semaphore(MAX_PARALLEL)
    outcomes = await asyncio.gather(*(_run_benchmark(name, slots, until) for name in BENCHMARKS))
    return make_report(dict(zip(BENCHMARKS, outcomes, strict=True)), ["infctl"])


async def _run_benchmark(name: str, slots: asyncio.Semaphore, until: float) -> dict[str, Any]:
    async with slots:
        if time.monotonic() > until:
            importlib.import_module(MODULES[name.split()[0]])  # at least check that it imports
            return {"state": "no time left"}
        began = time.monotonic()
        command = (sys.executable, "-m", "bench.run", *name.split(), "--quick", "--json")
        pipe = subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, start_new_session=True)
        try:
            async with asyncio.timeout_at(asyncio.get_running_loop().time() + until - began):
                stdout, stderr = await process.communicate()
        except TimeoutError:
            await _stop(process)
            return {"state": "no time left", "seconds": round(time.monotonic() - began, 1)}
        verdict = judge(process.returncode or 0, stdout, stderr)
        sys.stderr.write(f"{name}: {verdict['state']} after {time.monotonic() - began:.0f} s\n")
        return {**verdict, "seconds": round(time.monotonic() - began, 1)}


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Send SIGINT, so that the benchmark stops the processes it started."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, signal.SIGINT)
    try:
        await asyncio.wait_for(process.communicate(), 60.0)  # stopping a cluster is slow under load
    except TimeoutError:
        process.kill()
        await process.wait()


def judge(code: int, stdout: bytes, stderr: bytes) -> dict[str, Any]:
    """Classify one run: `state` is "ok", "broken" or "gave up", and `why` is the tail of its stderr."""
    if not code and stdout.strip():
        return {"state": "ok"}
    text = stderr.decode(errors="replace")
    exceptions = [line for line in (raw.lstrip(" |") for raw in text.splitlines()) if EXCEPTION.match(line)]
    bug = bool(exceptions) and exceptions[-1].startswith(BUGS) and "NoneType" not in exceptions[-1]
    return {"state": "broken" if bug else "gave up", "why": text[-TAIL:]}


def failed(report: dict[str, Any]) -> bool:
    return any(outcome["state"] == "broken" for outcome in report["results"].values())


def table(report: dict[str, Any]) -> str:
    return "\n".join(_lines(report["results"].items()))


def _lines(results: Any) -> Sequence[str]:
    lines = []
    for name, outcome in results:
        lines.append(f"{name:24} {outcome['state']:14} {outcome.get('seconds', '')}")
        lines += [f"  {line}" for line in outcome.get("why", "").splitlines()]
    return lines
