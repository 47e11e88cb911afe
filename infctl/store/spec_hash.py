"""Hashes of the settings that take effect only with a new launch.

Fields at their default are left out, so adding a field in a later release changes no hash and restarts nothing.
"""

import hashlib
from typing import Any

import msgspec

from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.kv_store import KvStore

_DEFAULTS = msgspec.to_builtins(GroupSpec(name="", pool="", node="", model_path="", max_running=0, max_queued=0))
_NOT_LAUNCH_SETTINGS = {"v", "restart", "drain", "standby", "created_at", "template_hash"}


def launch_hash(spec: GroupSpec, model: str, kv_store: KvStore | None = None) -> str:
    """Identify what a launch of this spec runs; `model` and `kv_store` are its pool's."""
    return _hash([_launch_settings(spec), model, *_kv_settings(kv_store)])


def template_hash(pool: PoolSpec) -> str:
    """Identify the pool's templates. All roles share one hash, so prefill and decode groups roll out together."""
    roles = {role: [_launch_settings(spec.template), spec.placement.hosts] for role, spec in pool.roles.items()}
    return _hash([roles, pool.model, pool.restarted_at, *_kv_settings(pool.kv_store)])


def _kv_settings(store: KvStore | None) -> list[dict[str, Any]]:
    if store is None:
        return []
    defaults = msgspec.to_builtins(KvStore(path=""))
    return [{name: value for name, value in msgspec.to_builtins(store).items() if value != defaults[name]}]


def _launch_settings(spec: GroupSpec) -> dict[str, Any]:
    fields = msgspec.to_builtins(spec).items()
    return {name: value for name, value in fields if name not in _NOT_LAUNCH_SETTINGS and value != _DEFAULTS[name]}


def _hash(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:10]
