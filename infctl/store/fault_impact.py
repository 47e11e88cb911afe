"""Encodes a gateway's `FaultImpact` as a `fault.absorbed` event, and decodes it.

The writer chooses the event id, so that it can update the event while streams recover; its time is the last update's.
"""

from typing import Any

from infctl.domain.causes import traits
from infctl.domain.operations.slo import Bystanders, FaultImpact
from infctl.store import stamp
from infctl.store.records.cluster import EventRecord

KIND = "fault.absorbed"


def event_of(impact: FaultImpact, launch: str, fault_id: str, gateway: str) -> EventRecord:
    """Build the event; `fault_id` is "" without a fault notice."""
    ended = impact.ended + impact.bound
    message = f"{impact.resumed} of {impact.resumed + ended} streams resumed" if impact.resumed + ended else "no stream"
    if ended:
        message += f", {ended} failed"
    bystanders = impact.bystanders
    if bystanders.streams:
        message += f"; bystanders: {bystanders.streams}, longest pause {bystanders.pause * 1000.0:.0f}ms"
    return EventRecord(
        at=stamp.now_text(),
        kind=KIND,
        subject=f"group/{impact.group}" if impact.group else f"gateway/{gateway}",
        actor=f"gateway/{gateway}",
        reason=impact.cause,
        fault_id=fault_id,
        message=message,
        fields={
            "launch": launch,
            "at_ms": impact.at_ms,
            "late_ms": None if impact.late is None else round(impact.late * 1000.0, 1),
            "gaps": [[ms, count] for ms, count in sorted(impact.gaps.items())],
            "ended": impact.ended,
            "tokens": impact.tokens,
            "lost": impact.lost,
            "bound": impact.bound,
            "bystanders": bystanders.streams,
            "bystander_pause_ms": round(bystanders.pause * 1000.0),
            "bystander_slowed_ms": round(bystanders.seconds * 1000.0),
        },
    )


def impact_of(event: EventRecord) -> FaultImpact | None:
    """Decode the event; return None for other kinds, invalid fields and planned stops."""
    if event.kind != KIND or traits(event.reason).planned:
        return None
    fields: dict[str, Any] = event.fields
    try:
        return FaultImpact(
            fault=event.fault_id or str(fields["launch"]),
            at_ms=float(fields["at_ms"]),
            group=event.subject.removeprefix("group/") if event.subject.startswith("group/") else "",
            cause=event.reason,
            late=None if fields["late_ms"] is None else float(fields["late_ms"]) / 1000.0,
            gaps={int(ms): int(count) for ms, count in fields["gaps"]},
            ended=int(fields["ended"]),
            tokens=int(fields["tokens"]),
            lost=int(fields["lost"]),
            bound=int(fields["bound"]),
            bystanders=Bystanders(
                int(fields.get("bystanders", 0)),
                float(fields.get("bystander_pause_ms", 0)) / 1000.0,
                float(fields.get("bystander_slowed_ms", 0)) / 1000.0,
            ),
        )
    except KeyError, TypeError, ValueError:
        return None
