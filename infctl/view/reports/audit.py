"""Audit log of operator actions, built from intents and from events that have no intent.

Invariant: each action appears once, whether its intent, its event or both are still stored. Automatic actions of
daemons, gateways and the controller are excluded.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from infctl.domain.operations.intents import CLOSED
from infctl.store.controller_records import CONTROLLER
from infctl.store.intent_records import Intent, IntentStatus
from infctl.store.records import EventRecord
from infctl.view.humanize import clock
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.snapshot import Snapshot

HEADS = ("TIME", "ACTOR", "ACTION", "TARGET", "OUTCOME", "REASON")
_MACHINES = frozenset({"node", "gateway", "controller"})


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


def deeds(s: Snapshot) -> list[AuditView]:
    """Return all operator actions, oldest first."""
    found = [_intent(s, intent) for intent in s.intents.values() if intent.actor != CONTROLLER]
    told = {(intent.at, intent.target) for intent in s.intents.values()}
    for name, event in s.events.items():
        if event.actor.partition("/")[0] not in _MACHINES and (event.at, event.subject) not in told:
            found.append(_event(name, event))
    return sorted(found, key=lambda one: (one.metadata.created_at or "", one.metadata.name))


def _intent(s: Snapshot, intent: Intent) -> AuditView:
    words = [status for (name, _), status in sorted(s.intent_status.items()) if name == intent.intent]
    status = AuditStatusView(
        actor=intent.actor,
        deed=intent.kind,
        target=intent.target,
        reason=intent.reason or None,
        outcome=_outcome(words),
        message="; ".join(word.message for word in words if word.message) or None,
        parameters=intent.parameters,
    )
    return _view(intent.intent, intent.at, status)


def _outcome(words: list[IntentStatus]) -> str | None:
    """Join the executors' distinct outcomes; None until all have finished."""
    if not words or any(word.state not in CLOSED for word in words):
        return None
    return ", ".join(dict.fromkeys(word.outcome or word.state for word in words))


def _event(name: str, event: EventRecord) -> AuditView:
    status = AuditStatusView(
        actor=event.actor,
        deed=event.kind,
        target=event.subject,
        reason=event.reason or None,
        outcome="done",
        message=event.message or None,
        parameters=event.fields,
    )
    return _view(name, event.at, status)


def _view(name: str, at: str, status: AuditStatusView) -> AuditView:
    return AuditView(
        api_version=API_VERSION, metadata=Metadata(name=name, created_at=at or None), spec=None, status=status
    )


def row(deed: AuditView, now: datetime) -> tuple[str, ...]:
    """Return the cells for `HEADS`."""
    said = deed.status
    why = ": ".join(part for part in (said.reason, said.message) if part)
    at = clock(deed.metadata.created_at or "-", now).partition(".")[0]
    return at, said.actor, said.deed, said.target, said.outcome or "in progress", why or "-"
