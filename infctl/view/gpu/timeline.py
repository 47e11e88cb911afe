"""The timeline of a GPU fault across the GPU, its ranks, their groups and the streams.

Invariant: an event is included only if it carries the id of one of the GPU's findings, is about the GPU, or is about a
stream that left a launch which the fault ended (a gateway may notice before the daemon does). Coincidence in time is
never enough.
"""

from __future__ import annotations

from datetime import datetime

from infctl.domain.request.events import Break
from infctl.view.documents.build import Doc, documents
from infctl.view.kinds import Kind
from infctl.view.state.gpus import Gpu
from infctl.view.state.snapshot import Snapshot

_ENDS = ("launch.failed", "fault.written")
_LEFT = "stream.migrating"
_RESUMED = "stream.resumed"
EARLY = 30.0  # seconds by which a gateway may notice a failed launch before its daemon reports it
_SEEN = tuple(f"{how} " for how in (Break.EOF, Break.RESET, Break.REFUSED, Break.FROZEN))


def timeline(s: Snapshot, gpu: Gpu, fault: str = "") -> list[Doc]:
    """Return the GPU's events, oldest first, or only those of `fault`."""
    return led_to(s, frozenset({fault})) if fault else led_to(s, fault_ids(s, gpu), f"gpu/{gpu.name}")


def led_to(s: Snapshot, ids: frozenset[str], subject: str = "") -> list[Doc]:
    """Return the events of these faults and those about `subject`, oldest first."""
    events = documents(s, Kind.EVENT)
    direct = [event for event in events if _belongs(event, subject, ids)]
    led = {event["metadata"]["name"] for event in (*direct, *_moves(events, direct, ids))}
    return [event for event in events if event["metadata"]["name"] in led]


def fault_ids(s: Snapshot, gpu: Gpu) -> frozenset[str]:
    """Return the ids of the GPU's open findings, and of closed ones that events still mention."""
    told = {event.fault_id for event in s.events.values() if event.subject == f"gpu/{gpu.name}"}
    own = {finding.id for finding in gpu.record.findings} | told
    # a failure reported before its cause was known keeps its own id, which its streams' events carry
    led = {event.fault_id for event in s.events.values() if event.fields.get("caused_by") in own - {""}}
    return frozenset(own | led) - {""}


def _belongs(event: Doc, subject: str, ids: frozenset[str]) -> bool:
    return event["status"]["subject"] == subject or event["status"]["faultId"] in ids


def _moves(events: list[Doc], direct: list[Doc], ids: frozenset[str]) -> list[Doc]:
    """Return the migration and resume events of streams that left the launches these faults ended."""
    first: dict[str, str] = {}  # time of each fault's first event
    ends: dict[str, str] = {}
    for event in direct:
        said = event["status"]
        at = event["metadata"]["createdAt"] or ""
        first.setdefault(said["faultId"], at)
        if said["type"] in _ENDS and said["faultId"] in ids:
            ends.setdefault(said["fields"].get("launch", ""), first[said["faultId"]])
    left = [event for event in events if event["status"]["type"] == _LEFT and _since(event, ends)]
    moved = {_attempt(event) for event in (*left, *direct) if event["status"]["type"] == _LEFT}
    return [*left, *(e for e in events if e["status"]["type"] == _RESUMED and _attempt(e) in moved)]


def _since(event: Doc, ends: dict[str, str]) -> bool:
    """Return whether the stream left a failed launch after the fault's first sign and names no other fault."""
    said = event["status"]
    launch = event["status"]["fields"].get("launch", "")
    if launch not in ends or said["faultId"]:
        return False
    early = EARLY if (said["message"] or "").startswith(_SEEN) else 0.0
    return _seconds(event["metadata"]["createdAt"]) >= _seconds(ends[launch]) - early


def _seconds(at: str | None) -> float:
    try:
        return datetime.fromisoformat(at or "").timestamp()
    except ValueError:
        return 0.0


def _attempt(event: Doc) -> tuple[str, object]:
    return event["status"]["subject"], event["status"]["fields"].get("attempt")
