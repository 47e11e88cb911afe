"""`python -m tests.gpu.report`: the device check, as one JSON object on standard output, in under two minutes.

Every part has its deadline; one that hangs is killed once and told, and the others go on.
"""

import asyncio
import json
import os
import platform
import sys
import time
from pathlib import Path
from typing import Any

from infctl_daemon.gpu import subprocess_runner
from infctl_daemon.gpu.doctor import DoctorOptions, examine, report
from tests.gpu.parts import PARTS, device_there

ROOT = Path(__file__).parent.parent.parent
SECONDS = {"events": 20.0, "fields": 10.0, "health": 10.0, "faults": 25.0, "processes": 25.0, "costs": 20.0}


async def part(name: str) -> dict[str, Any]:
    """`ok`, and what it found in `lines`, or `why` not."""
    began = time.monotonic()
    env = {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'daemon'}"}
    run = await subprocess_runner.run([sys.executable, "-m", "tests.gpu.parts", name], env, SECONDS[name])
    lines = []
    for line in run.out.decode(errors="replace").splitlines():
        try:
            lines.append(json.loads(line))
        except ValueError:
            continue
    why = "" if run.code == 0 and lines else run.err.decode(errors="replace")[-400:] or f"code {run.code}"
    if run.late:
        why = f"no answer within {SECONDS[name]:.0f} s; {run.stuck}"
    return {"ok": not why, "why": why, "took_s": round(time.monotonic() - began, 2), "lines": lines}


async def make() -> dict[str, Any]:
    began = time.monotonic()
    document: dict[str, Any] = {"machine": platform.platform(), "parts": {}}
    raw: dict[str, Any] = {}
    checks = await examine(DoctorOptions(deadline=15.0), lambda _: None, raw)
    document["doctor"] = report(checks, (time.monotonic() - began) * 1000.0, raw)
    for name in PARTS:
        document["parts"][name] = await part(name)
    document["took_s"] = round(time.monotonic() - began, 1)
    return document


if __name__ == "__main__":
    if not device_there():
        sys.exit("no GPU: there is no /dev/nvidia0")
    print(json.dumps(asyncio.run(make()), indent=1))
