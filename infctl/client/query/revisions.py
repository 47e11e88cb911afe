"""`infctl rollout history`: a pool's revisions, each compared with the one before."""

from __future__ import annotations

from msgspec.structs import replace

from infctl.client.ops.diff import TakesEffect, changes
from infctl.store.controller_records import PoolRevision
from infctl.store.pool_revisions import apply_settings
from infctl.store.records import PoolSpec
from infctl.view.models.resources import API_VERSION
from infctl.view.models.specs import role_spec
from infctl.view.reports.revisions import RevisionView
from infctl.view.state.rollout import templated
from infctl.view.state.snapshot import Snapshot


def revisions(s: Snapshot, name: str) -> list[RevisionView]:
    """Return the revisions, oldest first. Raises NotFound or UsageError."""
    pool = templated(s, name)
    status = s.pool_status.get(name)
    if status is None:
        return []
    history = sorted(status.history, key=lambda one: one.number)
    current = max((one.number for one in history if one.template_hash == status.target), default=0)
    return [
        RevisionView(
            api_version=API_VERSION,
            number=one.number,
            template_hash=one.template_hash,
            state=one.state,
            message=one.message or None,
            at=one.at or None,
            current=one.number == current,
            changed=_changed(pool, history[i - 1], one) if i else [],
            roles={role: role_spec(spec) for role, spec in one.roles.items()},
        )
        for i, one in enumerate(history)
    ]


def _changed(pool: PoolSpec, before: PoolRevision, after: PoolRevision) -> list[str]:
    old_pool = replace(pool, roles=before.roles)
    new_pool = replace(pool, roles=after.roles)
    if before.settings and after.settings:
        old_pool = apply_settings(old_pool, before.settings)
        new_pool = apply_settings(new_pool, after.settings)
    found = changes(old_pool, new_pool)
    fields = [one.field for one in found if one.takes_effect is TakesEffect.ROLLOUT]
    return fields or ["restartedAt" if before.restarted_at != after.restarted_at else "model or kvStore"]
