"""Removes the empty cgroups and systemd units that a stopped daemon left behind.

Only containers named in the daemon's state files and starting with `infctl-` are touched. The kernel refuses to remove
a cgroup that is not empty.
"""

import asyncio
import contextlib
import json
import os
from pathlib import Path

_SYSTEMCTL_S = 10.0


async def remove_containers(state_dir: Path) -> None:
    """Remove containers after all their processes have exited. Best effort."""
    for path in state_dir.rglob("groups/*.json"):
        name = ""
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
            name = str(json.loads(path.read_bytes()).get("container") or "")
        kind, _, location = name.partition(":")
        if not Path(location).name.startswith("infctl-"):
            continue
        if kind == "cgroup":
            with contextlib.suppress(OSError):
                os.rmdir(location)
        elif kind == "systemd":
            await _stop_unit(location)


async def _stop_unit(unit: str) -> None:
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(_SYSTEMCTL_S):
            process = await asyncio.create_subprocess_exec(
                "systemctl", "stop", unit, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
            )
            await process.wait()
