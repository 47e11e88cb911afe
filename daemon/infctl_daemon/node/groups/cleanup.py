"""Removes what a deleted group left in the state directory, some time after this daemon saw it gone.

A file in `deleted/` marks that moment, so the wait continues across restarts. Nothing is removed while the group exists
anywhere in the cluster, before etcd has been listed (R5), or while one of its launches may have processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from infctl.domain.errors import InfctlError
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.state_file import StateFile

INTERVAL = 600.0


@dataclass(frozen=True, slots=True)
class Cleanup:
    """`cleanup` of node.yaml; `after` is in seconds."""

    after: float = 86_400.0
    logs: bool = True

    async def run(self, folder: Path, listed: asyncio.Event, exists: Callable[[str], bool]) -> None:
        await listed.wait()
        while True:
            self.sweep(folder, exists, time.time())  # in the event loop, so that no launch starts meanwhile
            await asyncio.sleep(min(INTERVAL, self.after))

    def sweep(self, folder: Path, exists: Callable[[str], bool], now: float) -> None:
        states, marks = (StateFile(folder), StateFile(folder / "parts")), folder / "deleted"
        for group in exit_records.groups(folder).union(*(state.groups() for state in states)):
            with contextlib.suppress(OSError, InfctlError):  # tried again next time
                mark = marks / group
                if exists(group):
                    mark.unlink(missing_ok=True)
                elif not mark.exists():
                    marks.mkdir(mode=0o700, exist_ok=True)
                    mark.touch()
                elif now >= mark.stat().st_mtime + self.after and not any(s.read(group).unfinished for s in states):
                    exit_records.remove(folder, group, logs=self.logs)
                    for state in states:
                        state.remove(group)
                    mark.unlink()
