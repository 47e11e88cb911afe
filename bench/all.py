"""Every measurement once, as short as it gets, several beside each other: whether they still run, not how fast.

`python -m bench.run all --quick`. Only what no slowness explains makes it fail: a bench that does not fit the code any
more. Figures never do: beside each other they mean nothing. What gave up waiting, or has not ended when the time is
over, is told and no failure either.
"""

from __future__ import annotations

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

from bench.envelope import envelope

SECONDS = 90.0
AT_ONCE = 3
TAIL = 2000  # characters of what a bench said last
# the shortest first, so that most of them have their turn on a slow machine, too
EACH = ("frames", "gateway", "sim_frames", "start", "bursts", "cli", "journal", "metrics", "scale", "gpu",
        "takeover", "streams", "recovery --only ranks", "recovery --only crowd", "targets",
        "overload", "oversized", "noded", "tui", "store")  # fmt: skip
SAID = re.compile(r"^[\w.]*(Error|Exception|Interrupt)\b")  # the last line of a traceback
# what is wrong with a program; but something that is missing (None) may just not have come in time
BUGS = ("ImportError", "ModuleNotFoundError", "SyntaxError", "NameError", "UnboundLocalError", "AttributeError",
        "TypeError")  # fmt: skip


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    """`quick` is how it always is."""
    until = time.monotonic() + SECONDS
    places = asyncio.Semaphore(AT_ONCE)
    found = await asyncio.gather(*(_one(name, places, until) for name in EACH))
    return envelope(dict(zip(EACH, found, strict=True)), ["infctl"])


async def _one(name: str, places: asyncio.Semaphore, until: float) -> dict[str, Any]:
    async with places:
        if time.monotonic() > until:
            importlib.import_module(f"bench.{name.split()[0]}")  # that much is always looked at
            return {"state": "no time left"}
        began = time.monotonic()
        command = (sys.executable, "-m", "bench.run", *name.split(), "--quick", "--json")
        pipe = subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, start_new_session=True)
        try:
            async with asyncio.timeout_at(asyncio.get_running_loop().time() + until - began):
                out, told = await process.communicate()
        except TimeoutError:
            await _stop(process)
            return {"state": "no time left", "seconds": round(time.monotonic() - began, 1)}
        verdict = judge(process.returncode or 0, out, told)
        sys.stderr.write(f"{name}: {verdict['state']} after {time.monotonic() - began:.0f} s\n")
        return {**verdict, "seconds": round(time.monotonic() - began, 1)}


async def _stop(process: asyncio.subprocess.Process) -> None:
    """As Ctrl-C does, so that it ends what it has started."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, signal.SIGINT)
    try:
        await asyncio.wait_for(process.communicate(), 60.0)  # a whole cluster, beside others
    except TimeoutError:
        process.kill()
        await process.wait()


def judge(code: int, out: bytes, told: bytes) -> dict[str, Any]:
    """What became of one bench: `state` is ok, broken or gave up, `why` what it said last."""
    if not code and out.strip():
        return {"state": "ok"}
    text = told.decode(errors="replace")
    said = [line for line in (raw.lstrip(" |") for raw in text.splitlines()) if SAID.match(line)]
    bug = bool(said) and said[-1].startswith(BUGS) and "NoneType" not in said[-1]
    return {"state": "broken" if bug else "gave up", "why": text[-TAIL:]}


def failed(report: dict[str, Any]) -> bool:
    return any(found["state"] == "broken" for found in report["results"].values())


def table(report: dict[str, Any]) -> str:
    return "\n".join(_lines(report["results"].items()))


def _lines(results: Any) -> Sequence[str]:
    lines = []
    for name, found in results:
        lines.append(f"{name:24} {found['state']:14} {found.get('seconds', '')}")
        lines += [f"  {line}" for line in found.get("why", "").splitlines()]
    return lines
