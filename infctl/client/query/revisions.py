"""`infctl rollout history`: a pool's revisions, each compared with the one before."""

from msgspec.structs import replace

from infctl.client.ops.diff import TakesEffect, changes
from infctl.store.pool_revisions import apply_settings
from infctl.store.records.cluster import PoolSpec
from infctl.store.records.controller import PoolRevision
from infctl.view.models.resources import API_VERSION
from infctl.view.models.specs import role_spec
from infctl.view.reports.revisions import RevisionView
from infctl.view.state.rollout import templated
from infctl.view.state.snapshot import Snapshot


def revisions(snapshot: Snapshot, name: str) -> list[RevisionView]:
    """Return the revisions, oldest first. Raises NotFound or UsageError."""
    pool = templated(snapshot, name)
    status = snapshot.pool_status.get(name)
    if status is None:
        return []
    history = sorted(status.history, key=lambda revision: revision.number)
    current = max((revision.number for revision in history if revision.template_hash == status.target), default=0)
    return [
        RevisionView(
            api_version=API_VERSION,
            number=revision.number,
            template_hash=revision.template_hash,
            state=revision.state,
            message=revision.message or None,
            at=revision.at or None,
            current=revision.number == current,
            changed=_changed_fields(pool, history[index - 1], revision) if index else [],
            roles={role: role_spec(spec) for role, spec in revision.roles.items()},
        )
        for index, revision in enumerate(history)
    ]


def _changed_fields(pool: PoolSpec, before: PoolRevision, after: PoolRevision) -> list[str]:
    old_pool = replace(pool, roles=before.roles)
    new_pool = replace(pool, roles=after.roles)
    if before.settings and after.settings:
        old_pool = apply_settings(old_pool, before.settings)
        new_pool = apply_settings(new_pool, after.settings)
    field_changes = changes(old_pool, new_pool)
    fields = [change.field for change in field_changes if change.takes_effect is TakesEffect.ROLLOUT]
    return fields or ["restartedAt" if before.restarted_at != after.restarted_at else "model or kvStore"]
