"""Builds the read-only API's responses from the node's loops and exit records.

Field names match those in logs and etcd (snake_case); times are RFC 3339 UTC.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from infctl.domain.group.machine import Phase
from infctl.domain.ids import NAME
from infctl.store.records.cluster import NodeLease
from infctl_daemon.node.api.errors import not_found
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.local_view import LocalLaunch, of_group, of_member
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.node.launch.exit_record import digest
from infctl_daemon.node.launch.kv_store import publish_times
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.exit_records import ExitRecord
from infctl_daemon.runtime.engine_metrics import TIMEOUT, Source
from infctl_daemon.runtime.metrics import Family

if TYPE_CHECKING:
    from infctl_daemon.node.gpu.watch import GpuWatch

_STARTING = frozenset({Phase.SPAWNING, Phase.LOADING, Phase.CANARY})
SUPERVISED_BY = "session"  # a process session, whose members are found by scanning


class NodeReporter:
    """`loops` are this node's groups, `members` its members of groups that other nodes own.

    `listed` returns whether the store has been read. Files are read in dedicated threads, so a slow disk delays only
    API clients.
    """

    def __init__(
        self,
        context: NodeContext,
        loops: Mapping[str, GroupLoop],
        members: Mapping[str, MemberLoop],
        record: Callable[[], NodeLease],
        lease_state: Callable[[], str],
        listed: Callable[[], bool],
    ) -> None:
        self._context = context
        self._loops = loops
        self._members = members
        self._lease_record = record
        self._lease_state = lease_state
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="read-api")
        self.listed = listed
        self.node = context.node
        self.state_dir = context.state_dir
        self.gpus: GpuWatch | None = None
        self.collect_metrics: Callable[[], Iterable[Family]] = lambda: ()
        self.list_targets: Callable[[], list[dict[str, Any]]] = list

    async def in_thread[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, lambda: function(*args, **kwargs))

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def status(self) -> dict[str, Any]:
        record = self._lease_record()
        return {
            "node": self.node,
            "version": record.version,
            "incarnation": record.incarnation,
            "boot_id": record.boot_id,
            "started_at": record.started_at,
            "lease": self._lease_state(),
            "listed": self.listed(),
            "supervised_by": SUPERVISED_BY,
            "groups": [self._describe_group(loop) for _, loop in sorted(self._loops.items())],
            "parts": [self._describe_member(loop) for _, loop in sorted(self._members.items())],
        }

    def _describe_group(self, loop: GroupLoop) -> dict[str, Any]:
        local = of_group(loop)
        spec = self._context.cluster.specs.get(local.group)
        return {
            "group": local.group,
            "pool": spec[0].pool if spec else "",
            "wanted": spec is not None,
            "generation": local.generation,
            "restarts": loop.restarts,
            **local.api_fields(),
        }

    def _describe_member(self, loop: MemberLoop) -> dict[str, Any]:
        local = of_member(loop)
        launch = local.running
        return {
            "group": local.group,
            "pool": launch.spec.pool if launch else "",
            "owner": launch.spec.node if launch else "",
            "node_rank": local.node_rank,
            **local.api_fields(),
        }

    def _local_launches(self, group: str) -> list[LocalLaunch]:
        """Return the group's launches here: as owner, as member, or both if the group has moved."""
        launches = [of_group(self._loops[group])] if group in self._loops else []
        launches += [of_member(self._members[group])] if group in self._members else []
        return sorted((local for local in launches if local.launch), key=lambda local: local.gone)

    async def launches(self, group: str) -> list[dict[str, Any]]:
        """Return the current launch and the recorded ones, newest first. Raises ApiError (404)."""
        ended = await self._read_exit_records(group)
        if group not in self._loops and group not in self._members and not ended:
            raise not_found(f"group {group} is not on this node")
        ended_names = {record.launch for record in ended}
        records = [
            local.as_record() for local in self._local_launches(group) if local.launch not in ended_names
        ] + ended
        with_log = await self.in_thread(
            lambda: {record.launch for record in records if self.log_path(record.launch).exists()}
        )
        return [self._describe_launch(record, record.launch in with_log) for record in records]

    async def _read_exit_records(self, group: str) -> list[ExitRecord]:
        if not NAME.fullmatch(group):
            return []
        return await self.in_thread(exit_records.read, self._context.state_dir, group)

    def _describe_launch(self, record: ExitRecord, has_log: bool) -> dict[str, Any]:
        body: dict[str, Any] = msgspec.to_builtins(record)
        del body["v"], body["key_digest"], body["has_served"]
        if record.ended_at:
            body["state"] = "ended"
        else:
            body["state"] = "running" if self.is_alive(record.group, record.launch) else "ending"
        return body | {"node": self.node, "log": str(self.log_path(record.launch)) if has_log else ""}

    def log_path(self, launch: str) -> Path:
        return exit_records.log_path(self._context.state_dir, launch)

    def is_running(self, group: str, launch: str) -> bool:
        """Check whether a process of the launch may still write output."""
        return any(local.launch == launch and not local.gone for local in self._local_launches(group))

    def is_alive(self, group: str, launch: str) -> bool:
        """Check whether this is the group's current launch and has not been ended."""
        return any(local.launch == launch and local.alive for local in self._local_launches(group))

    def current_launches(self) -> list[Launch]:
        """Return the latest launch of each group that this node owns."""
        return [loop.executor.launch for loop in self._loops.values() if loop.executor.launch is not None]

    def list_metrics_sources(self) -> list[Source]:
        """Return the engines on this host. A member has the series of its own ranks, which its owner lacks."""
        owned = [of_group(loop) for loop in self._loops.values() if loop.state.phase not in _STARTING]
        return [
            Source(local.group, local.launch, partial(local.running.engine.metrics, TIMEOUT))
            for local in (*owned, *map(of_member, self._members.values()))
            if local.alive and local.running is not None and local.running.engine is not None
        ]

    async def key_digest(self, group: str, launch: str) -> str:
        """Return the digest of the launch's key, or "" if it is unknown or another node owns the launch."""
        loop = self._loops.get(group)
        current = loop.executor.launch if loop else None
        if current is not None and current.name == launch:
            return digest(current.api_key)
        for record in await self._read_exit_records(group):
            if record.launch == launch and not record.node_rank:
                return record.key_digest
        return ""

    async def published(self, launch: str) -> dict[str, float]:
        return await self.in_thread(publish_times, self._context, launch)

    async def serving(self, group: str, launch: str) -> dict[str, Any]:
        """Report whether the launch is serving; `over` means that it never will again.

        `over` needs evidence, because a daemon that has just started knows no launches yet.
        """
        ended = any(record.launch == launch for record in await self._read_exit_records(group))
        loop = self._loops.get(group)
        alive = self.is_alive(group, launch) and not ended
        return {
            "node": self.node,
            "group": group,
            "launch": launch,
            "serving": bool(alive and loop is not None and loop.state.phase not in _STARTING),
            "over": ended or (loop is not None and loop.state.launch != "" and not alive),
            "fault": loop.executor.find_notice(launch) if loop else None,
            "phase": str(loop.state.phase) if loop else "",
            "generation": loop.state.generation if loop else 0,
            "current_launch": loop.state.launch if loop else "",
            "since_at": loop.since if loop else "",
            "lease": self._lease_state(),
        }
