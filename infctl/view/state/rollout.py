"""How far the controller has come with a pool, for the commands that wait for it.

Invariant: a status counts only if the controller wrote it for the pool's latest spec and rollout record.
"""

from dataclasses import dataclass

from infctl.domain.causes import Cause, traits
from infctl.domain.engine.hub import NO_TOKEN
from infctl.domain.errors import NotFound, UsageError
from infctl.store.codec import BadRecord
from infctl.store.records.cluster import PoolSpec
from infctl.store.records.controller import PoolStatus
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


def pool_named(snapshot: Snapshot, name: str) -> PoolSpec:
    """Raises NotFound or BadRecord."""
    if name in snapshot.pools:
        return snapshot.pools[name]
    if any(key.endswith(f"/pools/{name}/spec") for key in snapshot.unreadable):
        raise BadRecord(f"the spec of pool/{name} is unreadable")
    suggestion = nearest(name, list(snapshot.pools))
    raise NotFound(
        f"pool/{name} not found", hint=f"did you mean pool/{suggestion}?" if suggestion else "infctl get pools"
    )


def templated(snapshot: Snapshot, name: str) -> PoolSpec:
    """Return the pool. Raises UsageError if it has no template, NotFound or BadRecord."""
    if not (pool := pool_named(snapshot, name)).roles:
        raise UsageError(
            f"pool/{name} has no template, so the controller does not manage its groups",
            reason="NoTemplate",
            hint="apply it with spec.replicas and spec.template; of these commands, only rollout restart needs none",
        )
    return pool


def rollout_progress(snapshot: Snapshot, name: str) -> Progress:
    """Judge whether all replicas are ready with the template of the pool's spec."""
    if (status := _current_status(snapshot, name)) is None:
        return _UNSEEN
    done = status.state == "complete" and status.target == template_hash(snapshot.pools[name])
    over = done or status.state in ("failed", "reverted")
    hint = traits(Cause.MODEL_REFUSED).hint if NO_TOKEN in status.message else status.hint
    return Progress(f"{status.state}: {status.message}", hint, status.state in FAILED, over, status.evidence)


def scale_progress(snapshot: Snapshot, name: str) -> Progress:
    """Judge whether the pool has its number of ready replicas, of any template."""
    if (status := _current_status(snapshot, name)) is None:
        return _UNSEEN
    if status.state == "complete" or _has_desired_size(snapshot.pools[name], status):
        ready = sum(role.ready for role in status.roles.values())
        return Progress(f"has {ready} ready replica{'' if ready == 1 else 's'}", over=True)
    failed = status.state == "failed" and any(role.ready < role.desired for role in status.roles.values())
    return Progress(f"{status.state}: {status.message}", status.hint, failed, failed)


_UNSEEN = Progress("waiting for the controller to see the latest change", "infctl controller status")


def _current_status(snapshot: Snapshot, name: str) -> PoolStatus | None:
    status = snapshot.pool_status.get(name)
    if status is None or status.spec_revision < snapshot.pool_revisions[name]:
        return None
    return status if status.control_revision >= snapshot.rollout_revisions.get(name, 0) else None


def _has_desired_size(pool: PoolSpec, status: PoolStatus) -> bool:
    roles = [(status.roles.get(name), role.spares) for name, role in pool.roles.items()]
    return all(role and role.ready >= role.desired and role.groups <= role.desired + spares for role, spares in roles)
