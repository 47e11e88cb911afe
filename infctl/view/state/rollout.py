"""How far the controller has come with a pool, for the commands that wait for it.

Invariant: a status counts only if the controller wrote it for the pool's latest spec and rollout record.
"""

from __future__ import annotations

from dataclasses import dataclass

from infctl.domain.errors import NotFound, UsageError
from infctl.store.codec import BadRecord
from infctl.store.controller_records import PoolStatus, RoleStatus
from infctl.store.records import PoolSpec
from infctl.store.spec_hash import template_hash
from infctl.view.kinds import nearest
from infctl.view.state.pool_problems import unplaced_text
from infctl.view.state.snapshot import Snapshot

FAILED = ("failed", "reverting", "reverted")


@dataclass(frozen=True, slots=True)
class Progress:
    """`failed`: the goal will not be met without an operator. `over`: the controller has nothing more to do for it."""

    text: str
    hint: str = ""
    failed: bool = False
    over: bool = False


def pool_named(s: Snapshot, name: str) -> PoolSpec:
    """Raises NotFound or BadRecord."""
    if name in s.pools:
        return s.pools[name]
    if any(key.endswith(f"/pools/{name}/spec") for key in s.unreadable):
        raise BadRecord(f"the spec of pool/{name} is unreadable")
    near = nearest(name, list(s.pools))
    raise NotFound(f"pool/{name} not found", hint=f"did you mean pool/{near}?" if near else "infctl get pools")


def templated(s: Snapshot, name: str) -> PoolSpec:
    """Return the pool. Raises UsageError if it has no template, NotFound or BadRecord."""
    if not (pool := pool_named(s, name)).roles:
        raise UsageError(
            f"pool/{name} has no template, so the controller does not manage its groups",
            reason="NoTemplate",
            hint="apply it with spec.replicas and spec.template; of these commands, only rollout restart needs none",
        )
    return pool


def rollout_progress(s: Snapshot, name: str) -> Progress:
    """Judge whether all replicas are ready with the template of the pool's spec."""
    pool = s.pools[name]
    if (status := _current(s, name)) is None:
        return _UNSEEN
    done = status.state == "complete" and status.target == template_hash(pool) and _has_its_size(pool, status)
    state = "progressing" if status.state == "complete" and not done else status.state
    text = f"{state}: {_counts(status, updated=True)}"
    return Progress(text, status.hint, status.state in FAILED, done or status.state in ("failed", "reverted"))


def scale_progress(s: Snapshot, name: str) -> Progress:
    """Judge whether the pool has its number of ready replicas, of any template."""
    if (status := _current(s, name)) is None:
        return _UNSEEN
    failed = status.state == "failed" and any(role.ready < role.desired for role in status.roles.values())
    return Progress(_counts(status, updated=False), status.hint, failed, failed or _has_its_size(s.pools[name], status))


_UNSEEN = Progress("waiting for the controller to see the latest change", "infctl controller status")


def _current(s: Snapshot, name: str) -> PoolStatus | None:
    status = s.pool_status.get(name)
    if status is None or status.spec_revision < s.pool_revisions[name]:
        return None
    return status if status.control_revision >= s.rollout_revisions.get(name, 0) else None


def _has_its_size(pool: PoolSpec, status: PoolStatus) -> bool:
    found = [(status.roles.get(name), role.spares) for name, role in pool.roles.items()]
    return all(role and role.ready >= role.desired and role.groups <= role.desired + spares for role, spares in found)


def _counts(status: PoolStatus, *, updated: bool) -> str:
    def one(name: str, role: RoleStatus) -> str:
        text = f"{role.desired} desired, {role.groups} total, {f'{role.updated} updated, ' if updated else ''}"
        return f"{'' if name == 'unified' else f'{name}: '}{text}{role.ready} ready"

    parts = [one(name, role) for name, role in status.roles.items()]
    parts += [status.message] if status.message else []
    parts += [unplaced_text(name, r.unplaced, r.why_unplaced) for name, r in status.roles.items() if r.unplaced]
    return "; ".join(parts)
