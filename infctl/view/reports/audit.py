"""Audit log of operator actions, built from intents and from events that have no intent.

Invariant: each action appears once, whether its intent, its event or both are still stored. Automatic actions of
daemons, gateways and the controller are excluded.
"""

from datetime import datetime
from typing import Any

from infctl.domain.operations.intents import CLOSED
from infctl.store.records.cluster import EventRecord
from infctl.store.records.controller import CONTROLLER
from infctl.store.records.intents import Intent, IntentStatus
from infctl.view.humanize import clock
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.snapshot import Snapshot

HEADS = ("TIME", "ACTOR", "ACTION", "TARGET", "OUTCOME", "REASON")
_AUTOMATIC_ACTORS = frozenset({"node", "gateway", "controller"})


class AuditStatusView(View, frozen=True, kw_only=True):
    """`deed` is the kind of the intent or event. `outcome` is null while the action is in progress."""

    actor: str
    deed: str
    target: str
    reason: str | None
    outcome: str | None
    message: str | None
    parameters: dict[str, Any]


class AuditView(View, frozen=True, kw_only=True, tag_field="kind", tag="Audit"):
    """An operator action; retained for a few hours."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: AuditStatusView


def list_actions(snapshot: Snapshot) -> list[AuditView]:
    """Return all operator actions, oldest first."""
    actions = [_intent_view(snapshot, intent) for intent in snapshot.intents.values() if intent.actor != CONTROLLER]
    intent_keys = {(intent.at, intent.target) for intent in snapshot.intents.values()}
    for name, event in snapshot.events.items():
        if event.actor.partition("/")[0] not in _AUTOMATIC_ACTORS and (event.at, event.subject) not in intent_keys:
            actions.append(_event_view(name, event))
    return sorted(actions, key=lambda action: (action.metadata.created_at or "", action.metadata.name))


def _intent_view(snapshot: Snapshot, intent: Intent) -> AuditView:
    reports = [status for (name, _), status in sorted(snapshot.intent_status.items()) if name == intent.intent]
    status = AuditStatusView(
        actor=intent.actor,
        deed=intent.kind,
        target=intent.target,
        reason=intent.reason or None,
        outcome=_join_outcomes(reports),
        message="; ".join(report.message for report in reports if report.message) or None,
        parameters=intent.parameters,
    )
    return _audit_view(intent.intent, intent.at, status)


def _join_outcomes(reports: list[IntentStatus]) -> str | None:
    """Join the executors' distinct outcomes; None until all have finished."""
    if not reports or any(report.state not in CLOSED for report in reports):
        return None
    return ", ".join(dict.fromkeys(report.outcome or report.state for report in reports))


def _event_view(name: str, event: EventRecord) -> AuditView:
    status = AuditStatusView(
        actor=event.actor,
        deed=event.kind,
        target=event.subject,
        reason=event.reason or None,
        outcome="done",
        message=event.message or None,
        parameters=event.fields,
    )
    return _audit_view(name, event.at, status)


def _audit_view(name: str, at: str, status: AuditStatusView) -> AuditView:
    return AuditView(
        api_version=API_VERSION, metadata=Metadata(name=name, created_at=at or None), spec=None, status=status
    )


def row(action: AuditView, now: datetime) -> tuple[str, ...]:
    """Return the cells for `HEADS`."""
    status = action.status
    detail = ": ".join(part for part in (status.reason, status.message) if part)
    at = clock(action.metadata.created_at or "-", now).partition(".")[0]
    return at, status.actor, status.deed, status.target, status.outcome or "in progress", detail or "-"
