"""Takes one NVML sample for the doctor in a child process, so that a hung driver costs only a timeout."""

import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from infctl.domain.gpu.sample import NodeSample
from infctl_daemon.gpu import subprocess_runner
from infctl_daemon.proc.spawn import exit_text

CHILD = (sys.executable, "-m", "infctl_daemon.gpu.nvml_child")


@dataclass(frozen=True, slots=True)
class NoSample:
    """Why there is no sample. `hung`: the driver timed out; `stuck` says where the child is waiting."""

    why: str
    hung: bool = False
    stuck: str = ""


async def take_sample(deadline: float, library: str = "", child: Sequence[str] = CHILD) -> NodeSample | NoSample:
    """Take a sample within `deadline` seconds, plus a few to kill the child. `library` overrides libnvidia-ml."""
    argv = [*child, "--interval", "3600"]
    if library:
        argv += ["--library", library]
    try:
        # the child runs our interpreter, so it gets our whole environment
        run = await subprocess_runner.run(
            argv, os.environ, deadline, enough=lambda out: read(out) is not None, hold_stdin=True
        )
    except OSError as error:
        return NoSample(f"the NVML child cannot be started: {error.strerror or error}")
    sample = read(run.out)
    if sample is not None:
        return sample
    if run.late:
        return NoSample(f"the driver did not respond within {deadline:.0f} s", True, run.stuck)
    exit_status = exit_text(run.code) if run.code is not None else "still running"
    last_lines = run.err.decode(errors="replace").strip().splitlines()[-1:]
    stderr_note = f": {' '.join(last_lines[0].split())[:200]}" if last_lines else ""
    return NoSample(f"the NVML child exited without a sample, {exit_status}{stderr_note}")


def read(out: bytes) -> NodeSample | None:
    """Return the first sample in the child's output so far, or its initialization error."""
    for raw in out.split(b"\n")[:-1]:
        try:
            line: Any = msgspec.json.decode(raw)
            if line["kind"] == "sample":
                return msgspec.convert(line["sample"], NodeSample)
            if line["kind"] == "init" and line["error"]:
                return NodeSample(time.time(), error=int(line["error"]), error_text=str(line.get("text", ""))[:300])
        except msgspec.MsgspecError, ValueError, TypeError, KeyError, AttributeError, RecursionError:
            continue  # ignore invalid lines
    return None
