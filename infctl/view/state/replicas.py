"""Which groups run an older spec, and which belong to the controller. A group is never called outdated on a guess."""

from __future__ import annotations

import msgspec

from infctl.store.spec_hash import launch_hash
from infctl.view.redact import GONE
from infctl.view.state.snapshot import Snapshot


def is_outdated(s: Snapshot, name: str) -> bool:
    """Return whether the group is made from another template than its pool's target, or runs an older spec."""
    return has_old_template(s, name) or runs_old_spec(s, name)


def has_old_template(s: Snapshot, name: str) -> bool:
    spec = s.groups.get(name)
    status = s.pool_status.get(spec.pool) if spec and spec.template_hash else None
    return spec is not None and status is not None and status.target not in ("", spec.template_hash)


def runs_old_spec(s: Snapshot, name: str) -> bool:
    """Return whether a restart would change what the group runs."""
    spec, status = s.groups.get(name), s.group_status.get(name)
    if spec is None or status is None or not status.launch_hash or spec.pool not in s.pools:
        return False
    differs = status.launch_hash != launch_hash(spec, s.pools[spec.pool].model)
    return differs and GONE.encode() not in msgspec.json.encode(spec)  # a recording's specs are redacted


def is_spare(s: Snapshot, name: str) -> bool:
    spec = s.groups.get(name)
    status = s.pool_status.get(spec.pool) if spec else None
    return status is not None and any(name in role.spares for role in status.roles.values())
