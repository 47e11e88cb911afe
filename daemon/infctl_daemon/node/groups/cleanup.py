"""Removes what a deleted group left in the state directory, some time after this daemon saw it gone.

A file in `deleted/` marks that moment, so the wait continues across restarts. Nothing is removed while the group exists
anywhere in the cluster, while etcd is unreachable (R5), or while one of its launches may have processes.
"""

import asyncio
import contextlib
import time
from collections.abc import Container
from dataclasses import dataclass
from pathlib import Path

from infctl.config.node_defaults import CLEANUP_AFTER_SECONDS, CLEANUP_LOGS
from infctl.domain.errors import InfctlError, StoreError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.state_file import StateFile

SWEEP_INTERVAL = 600.0


@dataclass(frozen=True, slots=True)
class Cleanup:
    """`cleanup` of node.yaml; `after` is in seconds."""

    after: float = CLEANUP_AFTER_SECONDS
    logs: bool = CLEANUP_LOGS

    async def run(
        self, folder: Path, listed: asyncio.Event, store: Store, keys: Keys, launching: Container[str]
    ) -> None:
        await listed.wait()
        while True:
            with contextlib.suppress(StoreError):
                groups = _list_groups(folder, with_logs=self.logs)
                deleted = {group for group in groups if await store.get(keys.group_spec(group)) is None}
                # in the event loop, so that no launch starts meanwhile
                self.sweep(folder, deleted, time.time(), launching)
            await asyncio.sleep(min(SWEEP_INTERVAL, self.after))

    def sweep(self, folder: Path, deleted: Container[str], now: float, launching: Container[str] = ()) -> None:
        """`launching` has the groups whose launch may have processes that are not on record."""
        marks = folder / "deleted"
        for group in _list_groups(folder, with_logs=self.logs):
            with contextlib.suppress(OSError, InfctlError):  # tried again next time
                mark = marks / group
                if group not in deleted:
                    mark.unlink(missing_ok=True)
                elif not mark.exists():
                    marks.mkdir(mode=0o700, exist_ok=True)
                    mark.touch()
                elif now >= mark.stat().st_mtime + self.after and not _may_run(folder, group, launching):
                    exit_records.remove(folder, group, logs=self.logs)
                    for state in _state_files(folder):
                        state.remove(group)
                    mark.unlink()


def _state_files(folder: Path) -> tuple[StateFile, ...]:
    return StateFile(folder), StateFile(folder / "parts"), StateFile(folder / "standby")


def _may_run(folder: Path, group: str, launching: Container[str]) -> bool:
    """A launch that failed or was called off before its spawn stays "claimed", and must not keep its files for good."""
    *launches, standby = (file.read(group) for file in _state_files(folder))
    has_started = any(launch.unfinished and launch.stage != "claimed" for launch in launches)
    return has_started or standby.unfinished or group in launching


def _list_groups(folder: Path, *, with_logs: bool) -> set[str]:
    return exit_records.groups(folder, with_logs=with_logs).union(*(state.groups() for state in _state_files(folder)))
