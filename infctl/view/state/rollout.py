"""How far the controller has come with a pool, for the commands that wait for it.

Invariant: a status counts only if the controller wrote it for the pool's latest spec and rollout record.
"""

from __future__ import annotations

from dataclasses import dataclass

from infctl.domain.errors import NotFound, UsageError
from infctl.store.codec import BadRecord
from infctl.store.controller_records import PoolStatus
from infctl.store.records import PoolSpec
from infctl.store.spec_hash import template_hash
from infctl.view.kinds import nearest
from infctl.view.state.snapshot import Snapshot

FAILED = ("failed", "reverting", "reverted")


@dataclass(frozen=True, slots=True)
class Progress:
    """`failed`: the goal will not be met without an operator. `over`: the controller has nothing more to do for it."""

    text: str
    hint: str = ""
    failed: bool = False
    over: bool = False
    evidence: str = ""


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
    if (status := _current(s, name)) is None:
        return _UNSEEN
    done = status.state == "complete" and status.target == template_hash(s.pools[name])
    over = done or status.state in ("failed", "reverted")
    return Progress(f"{status.state}: {status.message}", status.hint, status.state in FAILED, over, status.evidence)


def scale_progress(s: Snapshot, name: str) -> Progress:
    """Judge whether the pool has its number of ready replicas, of any template."""
    if (status := _current(s, name)) is None:
        return _UNSEEN
    if status.state == "complete" or _has_its_size(s.pools[name], status):
        ready = sum(role.ready for role in status.roles.values())
        return Progress(f"has {ready} ready replica{'' if ready == 1 else 's'}", over=True)
    failed = status.state == "failed" and any(role.ready < role.desired for role in status.roles.values())
    return Progress(f"{status.state}: {status.message}", status.hint, failed, failed)


_UNSEEN = Progress("waiting for the controller to see the latest change", "infctl controller status")


def _current(s: Snapshot, name: str) -> PoolStatus | None:
    status = s.pool_status.get(name)
    if status is None or status.spec_revision < s.pool_revisions[name]:
        return None
    return status if status.control_revision >= s.rollout_revisions.get(name, 0) else None


def _has_its_size(pool: PoolSpec, status: PoolStatus) -> bool:
    found = [(status.roles.get(name), role.spares) for name, role in pool.roles.items()]
    return all(role and role.ready >= role.desired and role.groups <= role.desired + spares for role, spares in found)
