"""The timeline of a GPU fault across the GPU, its ranks, their groups and the streams.

Invariant: an event is included only if it carries the id of one of the GPU's findings, is about the GPU, or is about a
stream that left a launch which the fault ended (a gateway may notice before the daemon does). Coincidence in time is
never enough.
"""

from datetime import datetime

from infctl.domain.request.events import Break
from infctl.view.documents.build import Doc, documents
from infctl.view.kinds import Kind
from infctl.view.state.gpus import Gpu
from infctl.view.state.snapshot import Snapshot

_LAUNCH_END_EVENTS = ("launch.failed", "fault.written")
_MIGRATING = "stream.migrating"
_RESUMED = "stream.resumed"
MAX_LEAD_SECONDS = 30.0  # seconds by which a gateway may notice a failed launch before its daemon reports it
_BREAK_PREFIXES = tuple(f"{kind} " for kind in (Break.EOF, Break.RESET, Break.REFUSED, Break.FROZEN))


def timeline(snapshot: Snapshot, gpu: Gpu, fault: str = "") -> list[Doc]:
    """Return the GPU's events, oldest first, or only those of `fault`."""
    return (
        led_to(snapshot, frozenset({fault})) if fault else led_to(snapshot, fault_ids(snapshot, gpu), f"gpu/{gpu.name}")
    )


def led_to(snapshot: Snapshot, ids: frozenset[str], subject: str = "") -> list[Doc]:
    """Return the events of these faults and those about `subject`, oldest first."""
    events = documents(snapshot, Kind.EVENT)
    direct = [event for event in events if _is_related(event, subject, ids)]
    names = {event["metadata"]["name"] for event in (*direct, *_find_moves(events, direct, ids))}
    return [event for event in events if event["metadata"]["name"] in names]


def fault_ids(snapshot: Snapshot, gpu: Gpu) -> frozenset[str]:
    """Return the ids of the GPU's open findings, and of closed ones that events still mention."""
    mentioned = {event.fault_id for event in snapshot.events.values() if event.subject == f"gpu/{gpu.name}"}
    own = {finding.id for finding in gpu.record.findings} | mentioned
    # a failure reported before its cause was known keeps its own id, which its streams' events carry
    caused = {event.fault_id for event in snapshot.events.values() if event.fields.get("caused_by") in own - {""}}
    return frozenset(own | caused) - {""}


def _is_related(event: Doc, subject: str, ids: frozenset[str]) -> bool:
    return event["status"]["subject"] == subject or event["status"]["faultId"] in ids


def _find_moves(events: list[Doc], direct: list[Doc], ids: frozenset[str]) -> list[Doc]:
    """Return the migration and resume events of streams that left the launches these faults ended."""
    first_times: dict[str, str] = {}  # time of each fault's first event
    fault_times: dict[str, str] = {}
    for event in direct:
        status = event["status"]
        at = event["metadata"]["createdAt"] or ""
        first_times.setdefault(status["faultId"], at)
        if status["type"] in _LAUNCH_END_EVENTS and status["faultId"] in ids:
            fault_times.setdefault(status["fields"].get("launch", ""), first_times[status["faultId"]])
    departures = [
        event for event in events if event["status"]["type"] == _MIGRATING and _has_left_after_fault(event, fault_times)
    ]
    attempts = {_attempt_of(event) for event in (*departures, *direct) if event["status"]["type"] == _MIGRATING}
    return [*departures, *(e for e in events if e["status"]["type"] == _RESUMED and _attempt_of(e) in attempts)]


def _has_left_after_fault(event: Doc, fault_times: dict[str, str]) -> bool:
    """Return whether the stream left a failed launch after the fault's first sign and names no other fault."""
    status = event["status"]
    launch = event["status"]["fields"].get("launch", "")
    if launch not in fault_times or status["faultId"]:
        return False
    lead = MAX_LEAD_SECONDS if (status["message"] or "").startswith(_BREAK_PREFIXES) else 0.0
    return _to_epoch(event["metadata"]["createdAt"]) >= _to_epoch(fault_times[launch]) - lead


def _to_epoch(at: str | None) -> float:
    try:
        return datetime.fromisoformat(at or "").timestamp()
    except ValueError:
        return 0.0


def _attempt_of(event: Doc) -> tuple[str, object]:
    return event["status"]["subject"], event["status"]["fields"].get("attempt")
