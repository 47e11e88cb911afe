"""Which groups run an older spec, and which belong to the controller. A group is never called outdated on a guess."""

from __future__ import annotations

from functools import lru_cache

import msgspec

from infctl.store.controller_records import CONTROLLER
from infctl.store.kv_store import KvStore
from infctl.store.pool_revisions import pool_for_revision
from infctl.store.records import GroupSpec
from infctl.store.spec_hash import launch_hash, template_hash
from infctl.view.redact import GONE
from infctl.view.state.snapshot import Snapshot

REVERTED = ("reverting", "reverted")
_REDACTED = GONE.encode()  # in a recording, whose specs then no longer match their hashes


def is_outdated(s: Snapshot, name: str) -> bool:
    """Return whether the group is made from another template than its pool's target, or runs an older spec."""
    return has_old_template(s, name) or runs_old_spec(s, name)


def outdated_by_pool(s: Snapshot) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name, spec in sorted(s.groups.items()):
        if is_outdated(s, name):
            found.setdefault(spec.pool, []).append(name)
    return found


def has_old_template(s: Snapshot, name: str) -> bool:
    spec = s.groups.get(name)
    if spec is None or not spec.template_hash:
        return False
    return _target(s, spec.pool) not in ("", spec.template_hash)


def _target(s: Snapshot, name: str) -> str:
    """Return the template hash that the pool's groups should have, even if the controller is behind; "": unknown."""
    pool = s.pools.get(name)
    status = s.pool_status.get(name)
    reverted = status is not None and status.state in REVERTED
    if pool and not reverted and awaits_controller(s, name) and _REDACTED not in msgspec.json.encode(pool):
        return template_hash(pool)
    return status.target if status else ""


def awaits_controller(s: Snapshot, name: str) -> bool:
    """Return whether the pool has templates and the controller has not reported on its latest spec."""
    pool = s.pools.get(name)
    status = s.pool_status.get(name)
    return bool(pool and pool.roles) and (status is None or status.spec_revision < s.pool_revisions.get(name, 0))


def runs_old_spec(s: Snapshot, name: str) -> bool:
    """Return whether a restart would change what the group runs."""
    spec = s.groups.get(name)
    status = s.group_status.get(name)
    if spec is None or status is None or not status.launch_hash or spec.pool not in s.pools:
        return False
    pool = pool_for_revision(s.pools[spec.pool], s.pool_status.get(spec.pool), spec.template_hash)
    return _wanted_hash(msgspec.json.encode((spec, pool.model, pool.kv_store))) not in ("", status.launch_hash)


@lru_cache(maxsize=16384)  # the dashboard compares every group at each update
def _wanted_hash(settings: bytes) -> str:
    if _REDACTED in settings:
        return ""
    return launch_hash(*msgspec.json.decode(settings, type=tuple[GroupSpec, str, KvStore | None]))


def is_managed(s: Snapshot, name: str) -> bool:
    """Return whether the controller made the group."""
    return name in s.groups and bool(s.groups[name].template_hash)


def is_retiring(s: Snapshot, name: str) -> bool:
    """Return whether the controller has drained the group in order to remove it."""
    return is_managed(s, name) and name in s.holds and s.holds[name].actor == CONTROLLER


def is_spare(s: Snapshot, name: str) -> bool:
    spec = s.groups.get(name)
    status = s.pool_status.get(spec.pool) if spec else None
    return status is not None and any(name in role.spares for role in status.roles.values())
