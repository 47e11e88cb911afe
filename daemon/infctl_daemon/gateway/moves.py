"""Streams that leave a worker which is well: on an operator's word, or because their group drains.

Kept true: a stream leaves only when another worker is there to take it, at the end of a frame, and spends none of its
migrations; one that cannot be continued elsewhere stays; what nobody could take is asked for again whenever somebody
may have become able to, without polling. The survivors share what comes: each move counts before the next is decided.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import structlog

from infctl.domain import request_events as ev
from infctl.domain.model import EndpointState
from infctl.domain.pairs import route
from infctl.domain.replay import context_needed
from infctl.domain.request import RUNNING, movable
from infctl.domain.routing import NoRoute
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.stream import Stream

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Stays:
    """Why a stream was not moved: `reason` is a stable word (ended, searching, not-recoverable, no-other-worker)."""

    reason: str
    message: str


class Moves:
    """`wants_out`: launches whose streams are wanted elsewhere, with their groups."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.wants_out: dict[str, str] = {}
        core.fleet.on_endpoint = self.endpoint_changed
        core.fleet.on_room = self.look

    def move(self, stream: Stream, by: str, to: str = "") -> Stays | None:
        """Move one stream now, to the group `to` where one is named; None when it is on its way."""
        if (why := self._stays(stream, to)) is not None:
            return why
        stream.feed(ev.MigrateRequested(by, to))
        return None

    def away_from(self, launch: str, by: str) -> tuple[int, int]:
        """Move every stream of the launch that can go; (moved, left), the nearest to its end first."""
        moved = left = 0
        for stream in self._core.streams_on(launch):
            if self.move(stream, by) is None:
                moved += 1
            else:
                left += 1
        return moved, left

    def endpoint_changed(self, record: EndpointRecord) -> None:
        """A group drains and hands over, or somebody is there who may take what could not go before."""
        if record.hand_over_at:
            self.wants_out[record.launch] = record.group
        elif record.state != EndpointState.DRAINING:
            # one that was registered again while it drains says it without the moment
            self.wants_out.pop(record.launch, None)
        self.look()

    def look(self) -> None:
        """Somebody may be routable who was not: what could not go before is tried again, what waits may begin."""
        self._core.admission.look()
        self._core.recovery.look()
        for launch, group in list(self.wants_out.items()):
            if self._core.fleet.record(launch) is None:
                del self.wants_out[launch]
                continue
            moved, left = self.away_from(launch, f"the drain of {group}")
            if moved:
                log.info("drain.handed_over", group=group, launch=launch, moved=moved, left=left)

    def _stays(self, stream: Stream, to: str) -> Stays | None:
        state = stream.state
        if state.phase not in RUNNING:
            return Stays("ended", f"it is {state.phase.value}")
        if not state.launch:
            return Stays("searching", "it has no worker at this moment, and looks for one")
        if not movable(state):
            return Stays("not-recoverable", f"it cannot be continued elsewhere: {stream.contract_reason}")
        job = stream.job
        wanted = replace(
            self._core.like(stream),
            context_length=context_needed(job.sampling, len(job.prompt_ids), state.committed),
            exclude_launches=frozenset((state.launch,)),
        )
        fleet = self._core.fleet
        if isinstance(route(fleet.endpoints(), wanted, fleet.load, pin=to, ignore_caps=True), NoRoute):
            return Stays("no-other-worker", f"no other ready group{f' {to}' if to else ''} can take it")
        return None
