"""`infctl rollout history`: a pool's revisions, with their notes. One without is compared with the one before."""

from msgspec.structs import replace

from infctl.client.ops.change_note import list_changed_values
from infctl.client.ops.diff import TakesEffect, changes
from infctl.domain.redaction import remove_secrets
from infctl.store.pool_revisions import apply_settings
from infctl.store.records.cluster import PoolSpec, RoleSpec
from infctl.store.records.controller import PoolRevision
from infctl.view.models.resources import API_VERSION
from infctl.view.models.specs import RoleSpecView, role_spec
from infctl.view.redact import REDACTED, redacted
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
    views = []
    for index, revision in enumerate(history):
        before = history[index - 1] if index else None
        note = revision.change_note
        values = list_changed_values(*_build_pools(pool, before, revision)) if before and not note else []
        views.append(
            RevisionView(
                api_version=API_VERSION,
                number=revision.number,
                template_hash=revision.template_hash,
                state=revision.state,
                message=remove_secrets(revision.message) or None,
                at=revision.at or None,
                current=revision.number == current,
                changed=_changed_fields(pool, before, revision) if before else [],
                values=note.values if note else values,
                actor=note.actor if note else None,
                reason=(note.reason or None) if note else None,
                roles={role: _view_without_secrets(spec) for role, spec in revision.roles.items()},
            )
        )
    return views


def _view_without_secrets(role: RoleSpec) -> RoleSpecView:
    arguments = redacted([remove_secrets(argument) for argument in role.template.engine_args])
    template = replace(role.template, engine_args=arguments, env=dict.fromkeys(role.template.env, REDACTED))
    return role_spec(replace(role, template=template))


def _build_pools(pool: PoolSpec, before: PoolRevision, after: PoolRevision) -> tuple[PoolSpec, PoolSpec]:
    old_pool = replace(pool, roles=before.roles, restarted_at=before.restarted_at)
    new_pool = replace(pool, roles=after.roles, restarted_at=after.restarted_at)
    if before.settings and after.settings:
        return apply_settings(old_pool, before.settings), apply_settings(new_pool, after.settings)
    return old_pool, new_pool


def _changed_fields(pool: PoolSpec, before: PoolRevision, after: PoolRevision) -> list[str]:
    field_changes = changes(*_build_pools(pool, before, after))
    fields = [change.field for change in field_changes if change.takes_effect is TakesEffect.ROLLOUT]
    return fields or ["restartedAt" if before.restarted_at != after.restarted_at else "model or kvStore"]
