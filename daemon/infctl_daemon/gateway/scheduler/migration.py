"""Planned migration of streams away from a healthy worker, for an operator or a drain.

A stream moves only if it can be continued and another worker can take it. It moves between frames and spends none of
its migration budget. Streams that could not move are retried whenever routing changes. Each move is counted before the
next is routed, which spreads the load.
"""

from __future__ import annotations

from dataclasses import dataclass

import structlog

from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.machine import RUNNING, is_movable
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.admission import Admission
from infctl_daemon.gateway.scheduler.replay_queue import ReplayQueue
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class NotMigrated:
    """Why a stream stayed. `reason` is a stable code: ended, searching, not-recoverable or no-other-worker."""

    reason: str
    message: str


class Migrator:
    """`draining` maps the launches whose streams should move to their groups."""

    def __init__(
        self,
        table: RoutingWatcher,
        registry: StreamRegistry,
        router: Router,
        admission: Admission,
        replays: ReplayQueue,
    ) -> None:
        self._table = table
        self._registry = registry
        self._router = router
        self._admission = admission
        self._replays = replays
        self.draining: dict[str, str] = {}
        self._table.on_endpoint = self.endpoint_changed
        self._table.on_capacity = self.wake

    def move(self, stream: Stream, by: str, to: str = "") -> NotMigrated | None:
        """Migrate one stream, to the group `to` if given. Return None if the migration has started."""
        if (obstacle := self._find_obstacle(stream, to)) is not None:
            return obstacle
        stream.feed(ev.MigrateRequested(by, to))
        return None

    def move_all_from(self, launch: str, by: str) -> tuple[int, int]:
        """Migrate the launch's streams, the nearest to its end first. Return (moved, left)."""
        moved = remaining = 0
        for stream in self._registry.streams_on(launch):
            if self.move(stream, by) is None:
                moved += 1
            else:
                remaining += 1
        return moved, remaining

    def endpoint_changed(self, record: EndpointRecord) -> None:
        """Track hand-overs for drains, and retry what the changed endpoint may now take."""
        if record.hand_over_at:
            self.draining[record.launch] = record.group
        elif record.state != EndpointState.DRAINING:
            # a draining launch that registers again has no hand-over time
            self.draining.pop(record.launch, None)
        self.wake()

    def wake(self) -> None:
        """Retry queued requests, replays and hand-overs, because a worker may have become routable."""
        self._replays.wake()
        self._admission.wake()
        for launch, group in list(self.draining.items()):
            if self._table.record(launch) is None:
                del self.draining[launch]
                continue
            moved, remaining = self.move_all_from(launch, f"the drain of {group}")
            if moved:
                log.info("drain.handed_over", group=group, launch=launch, moved=moved, left=remaining)

    def _find_obstacle(self, stream: Stream, to: str) -> NotMigrated | None:
        state = stream.state
        if state.phase not in RUNNING:
            return NotMigrated("ended", f"it is {state.phase.value}")
        if not state.launch:
            return NotMigrated("searching", "it is waiting for a worker")
        if not is_movable(state):
            return NotMigrated("not-recoverable", f"it cannot be continued elsewhere: {stream.contract_reason}")
        if not self._router.can_migrate(stream, to):
            return NotMigrated("no-other-worker", f"no other ready group{f' {to}' if to else ''} can take it")
        return None
