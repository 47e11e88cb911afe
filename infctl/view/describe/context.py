"""Lookups and formatting shared by the `describe` and `explain` pages."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from infctl.domain.operations.disruption import count_complete_workers
from infctl.store.records.cluster import EventRecord, FaultNotice, StreamRecord, Suspicion
from infctl.view.describe.page import EventRow, Page
from infctl.view.humanize import clock, duration, reason_and_message, seconds_since
from infctl.view.state.snapshot import Snapshot

MAX_EVENTS = 20
MAX_ROWS = 10
# a gateway writes every 2 s
GATEWAY_SILENT = 10.0
# events that explain why a stream left a launch
_LAUNCH_END_EVENTS = frozenset({"fault.written", "worker.suspected"})
# duplicated from domain.request, which is slow to import; a test compares the two
TERMINAL = frozenset({"COMPLETED", "CANCELLED", "FAILED"})


@dataclass(frozen=True, slots=True)
class PageContext:
    """A snapshot and the current time. `now` is timezone-aware, and times are shown in its zone."""

    snapshot: Snapshot
    now: datetime

    def ago(self, text: str | None) -> str:
        """Format a time as `3m12s ago`, or "" if it is unknown."""
        seconds = seconds_since(text, self.now) if text else None
        return "" if seconds is None else f"{duration(seconds)} ago"

    def since(self, text: str | None) -> float | None:
        return seconds_since(text, self.now) if text else None

    def add_events(
        self,
        page: Page,
        subject_address: str,
        *others: str,
        actor: str = "",
        faults: Iterable[str] = (),
        lost: Iterable[str] = (),
        during: tuple[str, str] = ("", ""),
    ) -> None:
        """Add the latest events about these subjects to the page, oldest first.

        Includes events by `actor`, events of `faults`, and fault notices and suspicions of the `lost` launches. Of the
        time `during`, it includes all that are not about other streams.
        """
        subjects = frozenset((subject_address, *others))
        fault_ids = frozenset(f for f in faults if f)
        launches = frozenset(launch for launch in lost if launch)
        events = [
            event
            for _, event in sorted(self.snapshot.events.items(), key=lambda item: (item[1].at, item[0]))
            if event.subject in subjects
            or (actor and event.actor == actor)
            or (event.fault_id and event.fault_id in fault_ids)
            or (event.kind in _LAUNCH_END_EVENTS and event.fields.get("launch") in launches)
            or (during[0] < event.at <= during[1] and not event.subject.startswith("stream/"))
        ]
        page.events = [self._format_event(event, subject_address) for event in events[-MAX_EVENTS:]]
        page.earlier = len(events) - len(page.events)
        page.zone = self.now.tzname() or ""

    def _format_event(self, event: EventRecord, subject_address: str) -> EventRow:
        """Format an event, without repeating the page's own subject."""
        detail = reason_and_message(event.reason, event.message)
        subject = "" if event.subject == subject_address else event.subject
        by = "" if event.actor in (subject_address, event.subject) else f" ({event.actor})"
        text = ": ".join(part for part in (subject, detail) if part) + by
        return EventRow(clock(event.at, self.now), self.ago(event.at), event.kind, text.strip())

    def node_is_live(self, node: str) -> bool:
        return node in self.snapshot.node_leases

    def gateway_is_live(self, gateway: str) -> bool:
        return gateway in self.snapshot.gateways

    def faults_of(self, group: str) -> list[FaultNotice]:
        """Return the group's fault notices, oldest first."""
        return sorted((f for (g, _), f in self.snapshot.faults.items() if g == group), key=lambda f: f.at_ms)

    def is_over(self, group: str, launch: str) -> bool:
        """Return whether the launch has a fault notice or has been superseded."""
        generation = self.snapshot.generations.get(group)
        return (group, launch) in self.snapshot.faults or generation is None or generation.launch != launch

    def suspicions_of(self, launch: str) -> list[Suspicion]:
        return [
            suspicion
            for (_, suspected, _), suspicion in sorted(self.snapshot.suspicions.items())
            if suspected == launch
        ]

    def live_streams(self, *, launch: str = "", owner: str = "") -> list[StreamRecord]:
        """Return unfinished streams, oldest first."""
        streams = [
            stream
            for stream in self.snapshot.streams.values()
            if stream.state not in TERMINAL
            and (not launch or stream.launch == launch)
            and (not owner or stream.owner == owner)
        ]
        return sorted(streams, key=lambda stream: (stream.started_at, stream.stream))

    def ready_in(self, pool: str) -> int:
        """Return the pool's number of ready workers, as `count_complete_workers` counts them."""
        ready = (
            endpoint
            for endpoint in self.snapshot.endpoints.values()
            if endpoint.pool == pool and endpoint.state == "ready"
        )
        return count_complete_workers(endpoint.role for endpoint in ready)


def is_live(stream: StreamRecord) -> bool:
    return stream.state not in TERMINAL


def count(n: int, noun: str, plural: str = "") -> str:
    """Format a count: `1 stream`, `3 streams`, `no streams`."""
    return f"{n or 'no'} {noun if n == 1 else plural or noun + 's'}"


def stream_rows(ctx: PageContext, streams: list[StreamRecord]) -> list[tuple[str, ...]]:
    return [
        (
            stream.stream,
            stream.state,
            stream.group or "-",
            str(stream.committed),
            str(stream.migrations),
            ctx.ago(stream.started_at) or "-",
        )
        for stream in streams[:MAX_ROWS]
    ]


STREAM_HEADS = ("STREAM", "STATE", "GROUP", "TOKENS", "MIGRATIONS", "STARTED")
