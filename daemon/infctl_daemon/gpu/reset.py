"""Resets one GPU with nvidia-smi, under deadlines.

Persistence mode keeps a GPU open, so it is disabled for the reset and restored afterwards, whatever the result.
"""

import os
import shutil
from pathlib import Path

from infctl_daemon.gpu import subprocess_runner
from infctl_daemon.proc.spawn import scrubbed_env

TOOL = "nvidia-smi"
DEADLINE = 120.0  # seconds: generous, because an interrupted reset may need a reboot
MODE_DEADLINE = 10.0
LONGEST = DEADLINE + 2 * MODE_DEADLINE


def tool() -> str:
    """Return the path of nvidia-smi, or ""."""
    return shutil.which(TOOL) or ""


def is_virtual(cpuinfo: Path = Path("/proc/cpuinfo")) -> bool:
    """Check the CPU flags for a hypervisor. If they are unreadable, assume a virtual machine."""
    try:
        with open(cpuinfo, encoding="ascii", errors="replace") as file:
            return any(line.startswith("flags") and " hypervisor" in line for line in file)
    except OSError:
        return True


async def reset(gpu: str, *, persistent: bool = False) -> str:
    """Reset the GPU with this UUID or PCI address. Return an error message, or "".

    `persistent` means that it is in persistence mode.
    """
    if not persistent:
        return await _run(DEADLINE, "--gpu-reset", "-i", gpu)
    if problem := await _run(MODE_DEADLINE, "-pm", "0", "-i", gpu):
        return f"cannot disable persistence mode: {problem}"
    try:
        return await _run(DEADLINE, "--gpu-reset", "-i", gpu)
    finally:
        await _run(MODE_DEADLINE, "-pm", "1", "-i", gpu)  # a failure here only slows the first use


async def _run(deadline: float, *arguments: str) -> str:
    """Run nvidia-smi and return an error message, or ""."""
    program = tool()
    if not program:
        return f"{TOOL} is not installed"
    try:
        run = await subprocess_runner.run([program, *arguments], scrubbed_env(os.environ, {}), deadline)
    except OSError as error:
        return f"{TOOL} cannot be run: {error.strerror or error}"
    if run.left:
        return f"{TOOL} survived SIGKILL: {run.stuck}"
    if run.code != 0:
        lines = (run.out + run.err).decode(errors="replace").strip().splitlines()
        return f"{TOOL} exited with {run.code}: {lines[-1][:200] if lines else 'no output'}"
    return ""
