"""Which groups run an older spec, and which belong to the controller. A group is never called outdated on a guess."""

from functools import lru_cache

import msgspec

from infctl.domain.operations.planner.spec import SleepState
from infctl.store.pool_revisions import pool_for_revision
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.controller import CONTROLLER
from infctl.store.records.kv_store import KvStore
from infctl.store.spec_hash import launch_hash, template_hash
from infctl.view.redact import REDACTED
from infctl.view.state.snapshot import Snapshot

REVERTED = ("reverting", "reverted")
_REDACTED = REDACTED.encode()  # in a recording, whose specs then no longer match their hashes


def is_outdated(snapshot: Snapshot, name: str) -> bool:
    """Return whether the group is made from another template than its pool's target, or runs an older spec."""
    return has_old_template(snapshot, name) or runs_old_spec(snapshot, name)


def outdated_by_pool(snapshot: Snapshot) -> dict[str, list[str]]:
    by_pool: dict[str, list[str]] = {}
    for name, spec in sorted(snapshot.groups.items()):
        if is_outdated(snapshot, name):
            by_pool.setdefault(spec.pool, []).append(name)
    return by_pool


def has_old_template(snapshot: Snapshot, name: str) -> bool:
    spec = snapshot.groups.get(name)
    if spec is None or not spec.template_hash:
        return False
    return _target_hash(snapshot, spec.pool) not in ("", spec.template_hash)


def _target_hash(snapshot: Snapshot, name: str) -> str:
    """Return the template hash that the pool's groups should have, even if the controller is behind; "": unknown."""
    pool = snapshot.pools.get(name)
    status = snapshot.pool_status.get(name)
    reverted = status is not None and status.state in REVERTED
    if pool and not reverted and awaits_controller(snapshot, name) and _REDACTED not in msgspec.json.encode(pool):
        return template_hash(pool)
    return status.target if status else ""


def awaits_controller(snapshot: Snapshot, name: str) -> bool:
    """Return whether the pool has templates and the controller has not reported on its latest spec."""
    pool = snapshot.pools.get(name)
    status = snapshot.pool_status.get(name)
    return bool(pool and pool.roles) and (status is None or status.spec_revision < snapshot.pool_revisions.get(name, 0))


def runs_old_spec(snapshot: Snapshot, name: str) -> bool:
    """Return whether a restart would change what the group runs."""
    spec = snapshot.groups.get(name)
    status = snapshot.group_status.get(name)
    if spec is None or status is None or not status.launch_hash or spec.pool not in snapshot.pools:
        return False
    pool = pool_for_revision(snapshot.pools[spec.pool], snapshot.pool_status.get(spec.pool), spec.template_hash)
    return _wanted_hash(msgspec.json.encode((spec, pool.model, pool.kv_store))) not in ("", status.launch_hash)


@lru_cache(maxsize=16384)  # the dashboard compares every group at each update
def _wanted_hash(settings: bytes) -> str:
    if _REDACTED in settings:
        return ""
    return launch_hash(*msgspec.json.decode(settings, type=tuple[GroupSpec, str, KvStore | None]))


def is_managed(snapshot: Snapshot, name: str) -> bool:
    """Return whether the controller made the group."""
    return name in snapshot.groups and bool(snapshot.groups[name].template_hash)


def is_retiring(snapshot: Snapshot, name: str) -> bool:
    """Return whether the controller has drained the group in order to remove it."""
    return is_managed(snapshot, name) and name in snapshot.holds and snapshot.holds[name].actor == CONTROLLER


def is_spare(snapshot: Snapshot, name: str) -> bool:
    spec = snapshot.groups.get(name)
    status = snapshot.pool_status.get(spec.pool) if spec else None
    return status is not None and any(name in role.spares for role in status.roles.values())


def sleep_phase(snapshot: Snapshot, pool: str) -> str:
    """Return Sleeping or Waking if the pool has no engine by design, else ""."""
    status = snapshot.pool_status.get(pool)
    if status is None or status.sleep.state not in (SleepState.ASLEEP, SleepState.WAITING, SleepState.WAKING):
        return ""
    return "Sleeping" if status.sleep.state == SleepState.ASLEEP else "Waking"
