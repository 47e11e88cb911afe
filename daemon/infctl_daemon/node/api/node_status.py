"""Builds the read-only API's responses from the node's loops and exit records.

Field names match those in logs and etcd (snake_case); times are RFC 3339 UTC.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import msgspec

from infctl.domain.group.machine import Phase
from infctl.domain.ids import NAME
from infctl.store.records import NodeLease
from infctl_daemon.node.api.errors import not_found
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.local_view import LocalLaunch, of_group, of_part
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.node.launch.exit_record import digest
from infctl_daemon.node.launch.kv_store import publish_times
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.exit_records import ExitRecord
from infctl_daemon.runtime.metrics import Family

if TYPE_CHECKING:
    from infctl_daemon.node.gpu.watch import GpuWatch

_STARTING = frozenset({Phase.SPAWNING, Phase.LOADING, Phase.CANARY})
SUPERVISED_BY = "session"  # a process session, whose members are found by scanning

P = ParamSpec("P")
T = TypeVar("T")


class NodeReporter:
    """`loops` are this node's groups, `parts` its members of groups that other nodes own.

    `holding` returns the lease state, `listed` whether the store has been read. Files are read in dedicated threads, so
    a slow disk delays only API clients.
    """

    def __init__(
        self,
        context: NodeContext,
        loops: Mapping[str, GroupLoop],
        parts: Mapping[str, MemberLoop],
        record: Callable[[], NodeLease],
        holding: Callable[[], str],
        listed: Callable[[], bool],
    ) -> None:
        self._context = context
        self._loops = loops
        self._parts = parts
        self._record = record
        self._holding = holding
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="read-api")
        self.listed = listed
        self.node = context.node
        self.state_dir = context.state_dir
        self.gpus: GpuWatch | None = None
        self.numbers: Callable[[], Iterable[Family]] = lambda: ()

    async def in_thread(self, work: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, lambda: work(*arguments, **named))

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def status(self) -> dict[str, Any]:
        record = self._record()
        return {
            "node": self.node,
            "version": record.version,
            "incarnation": record.incarnation,
            "boot_id": record.boot_id,
            "started_at": record.started_at,
            "lease": self._holding(),
            "listed": self.listed(),
            "supervised_by": SUPERVISED_BY,
            "groups": [self._group(loop) for _, loop in sorted(self._loops.items())],
            "parts": [self._part(loop) for _, loop in sorted(self._parts.items())],
        }

    def _group(self, loop: GroupLoop) -> dict[str, Any]:
        here = of_group(loop)
        spec = self._context.world.specs.get(here.group)
        return {
            "group": here.group,
            "pool": spec[0].pool if spec else "",
            "wanted": spec is not None,
            "generation": here.generation,
            "restarts": loop.restarts,
            **here.api_fields(),
        }

    def _part(self, loop: MemberLoop) -> dict[str, Any]:
        here = of_part(loop)
        launch = here.running
        return {
            "group": here.group,
            "pool": launch.spec.pool if launch else "",
            "owner": launch.spec.node if launch else "",
            "node_rank": here.node_rank,
            **here.api_fields(),
        }

    def _here(self, group: str) -> list[LocalLaunch]:
        """Return the group's launches here: as owner, as member, or both if the group has moved."""
        found = [of_group(self._loops[group])] if group in self._loops else []
        found += [of_part(self._parts[group])] if group in self._parts else []
        return sorted((here for here in found if here.launch), key=lambda here: here.gone)

    async def launches(self, group: str) -> list[dict[str, Any]]:
        """Return the current launch and the recorded ones, newest first. Raises ApiError (404)."""
        ended = await self._ended_of(group)
        if group not in self._loops and group not in self._parts and not ended:
            raise not_found(f"group {group} is not on this node")
        known = {record.launch for record in ended}
        every = [here.as_record() for here in self._here(group) if here.launch not in known] + ended
        printed = await self.in_thread(lambda: {r.launch for r in every if self.log_path(r.launch).exists()})
        return [self._describe(record, record.launch in printed) for record in every]

    async def _ended_of(self, group: str) -> list[ExitRecord]:
        return await self.in_thread(exit_records.read, self._context.state_dir, group) if NAME.fullmatch(group) else []

    def _describe(self, record: ExitRecord, printed: bool) -> dict[str, Any]:
        told: dict[str, Any] = msgspec.to_builtins(record)
        del told["v"], told["key_digest"]
        if record.ended_at:
            told["state"] = "ended"
        else:
            told["state"] = "running" if self.alive(record.group, record.launch) else "ending"
        return told | {"node": self.node, "log": str(self.log_path(record.launch)) if printed else ""}

    def log_path(self, launch: str) -> Path:
        return exit_records.log_path(self._context.state_dir, launch)

    def running(self, group: str, launch: str) -> bool:
        """Check whether a process of the launch may still write output."""
        return any(here.launch == launch and not here.gone for here in self._here(group))

    def alive(self, group: str, launch: str) -> bool:
        """Check whether this is the group's current launch and has not been ended."""
        return any(here.launch == launch and here.alive for here in self._here(group))

    def current(self) -> list[Launch]:
        """Return the latest launch of each group that this node owns."""
        return [loop.executor.launch for loop in self._loops.values() if loop.executor.launch is not None]

    async def key_digest(self, group: str, launch: str) -> str:
        """Return the digest of the launch's key, or "" if it is unknown or another node owns the launch."""
        loop = self._loops.get(group)
        current = loop.executor.launch if loop else None
        if current is not None and current.name == launch:
            return digest(current.api_key)
        return next((r.key_digest for r in await self._ended_of(group) if r.launch == launch and not r.node_rank), "")

    async def published(self, launch: str) -> dict[str, float]:
        return await self.in_thread(publish_times, self._context, launch)

    async def serving(self, group: str, launch: str) -> dict[str, Any]:
        """Report whether the launch is serving; `over` means that it never will again.

        `over` needs evidence, because a daemon that has just started knows no launches yet.
        """
        ended = any(record.launch == launch for record in await self._ended_of(group))
        loop = self._loops.get(group)
        alive = self.alive(group, launch) and not ended
        return {
            "node": self.node,
            "group": group,
            "launch": launch,
            "serving": bool(alive and loop is not None and loop.state.phase not in _STARTING),
            "over": ended or (loop is not None and loop.state.launch != "" and not alive),
            "phase": str(loop.state.phase) if loop else "",
            "generation": loop.state.generation if loop else 0,
            "current_launch": loop.state.launch if loop else "",
            "since_at": loop.since if loop else "",
            "lease": self._holding(),
        }
