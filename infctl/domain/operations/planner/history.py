"""Keeps a pool's revisions, and which of them its groups converge to.

Invariants: the newest revision is the spec's; the stable one is never dropped; a failed revision stays failed until the
template changes or it is retried.
"""

from collections.abc import Mapping
from dataclasses import replace

from infctl.domain.operations.planner.cluster import Pool
from infctl.domain.operations.planner.spec import PoolRevision, PoolStatus, RoleSpec, State

MAX_HISTORY = 10


def record_spec(pool: Pool, stamp: str) -> PoolStatus:
    """Return the stored status, with the pool's spec as its newest revision."""
    spec = pool.spec
    status = pool.status or PoolStatus(pool.spec.name, State.PROGRESSING)
    history = list(status.history)
    if history and history[0].template_hash == pool.template_hash:
        return replace(status, history=(replace(history[0], roles=spec.roles), *history[1:]))
    if history and history[0].state in (State.PROGRESSING, State.REVERTING):
        final_state = State.SUPERSEDED if history[0].state == State.PROGRESSING else State.REVERTED
        history[0] = replace(history[0], state=final_state)
    number = history[0].number + 1 if history else 1
    newest = PoolRevision(number, pool.template_hash, spec.roles, spec.restarted_at, State.PROGRESSING, at=stamp)
    history = [newest, *(older for older in history if older.template_hash != pool.template_hash)]
    if len(history) > MAX_HISTORY:
        history.remove(next(older for older in reversed(history) if older.template_hash != status.stable))
    return replace(
        status,
        target=pool.template_hash,
        promoted=False,
        evidence="",
        retry_after=0.0,
        retries=pool.control.retries,
        history=tuple(history),
    )


def mark(status: PoolStatus, state: State, message: str = "") -> PoolStatus:
    """Set the state of the newest revision."""
    return replace(status, history=(replace(status.history[0], state=state, message=message), *status.history[1:]))


def revision(status: PoolStatus, template_hash: str) -> PoolRevision | None:
    return next((stored for stored in status.history if stored.template_hash == template_hash), None)


def role_specs(status: PoolStatus, template_hash: str) -> Mapping[str, RoleSpec]:
    """Return a revision's templates and placement, with the counts that the spec asks for now."""
    stored = revision(status, template_hash)
    current = status.history[0].roles
    return {
        role: replace(current.get(role, spec), template=spec.template, placement=spec.placement)
        for role, spec in (stored.roles.items() if stored else ())
    }
