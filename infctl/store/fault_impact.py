"""Encodes a gateway's `FaultImpact` as a `fault.absorbed` event, and decodes it.

The writer chooses the event id, so that it can update the event while streams recover; its time is the last update's.
"""

from __future__ import annotations

from typing import Any

from infctl.domain.causes import traits
from infctl.domain.operations.slo import FaultImpact
from infctl.store import stamp
from infctl.store.records import EventRecord

KIND = "fault.absorbed"


def event_of(damage: FaultImpact, launch: str, fault_id: str, gateway: str) -> EventRecord:
    """Build the event; `fault_id` is "" without a fault notice."""
    ended = damage.ended + damage.bound
    said = f"{damage.went_on} of {damage.went_on + ended} streams resumed" if damage.went_on + ended else "no stream"
    return EventRecord(
        at=stamp.now_text(),
        kind=KIND,
        subject=f"group/{damage.group}" if damage.group else f"gateway/{gateway}",
        actor=f"gateway/{gateway}",
        reason=damage.cause,
        fault_id=fault_id,
        message=said,
        fields={
            "launch": launch,
            "at_ms": damage.at_ms,
            "late_ms": None if damage.late is None else round(damage.late * 1000.0, 1),
            "gaps": [[ms, count] for ms, count in sorted(damage.gaps.items())],
            "ended": damage.ended,
            "tokens": damage.tokens,
            "lost": damage.lost,
            "bound": damage.bound,
        },
    )


def damage_of(event: EventRecord) -> FaultImpact | None:
    """Decode the event; return None for other kinds, invalid fields and planned stops."""
    if event.kind != KIND or traits(event.reason).planned:
        return None
    said: dict[str, Any] = event.fields
    try:
        return FaultImpact(
            fault=event.fault_id or str(said["launch"]),
            at_ms=float(said["at_ms"]),
            group=event.subject.removeprefix("group/") if event.subject.startswith("group/") else "",
            cause=event.reason,
            late=None if said["late_ms"] is None else float(said["late_ms"]) / 1000.0,
            gaps={int(ms): int(count) for ms, count in said["gaps"]},
            ended=int(said["ended"]),
            tokens=int(said["tokens"]),
            lost=int(said["lost"]),
            bound=int(said["bound"]),
        )
    except (KeyError, TypeError, ValueError):
        return None
