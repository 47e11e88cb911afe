"""Forecasts which models will not answer when groups stop. Every command that stops a group announces this.

A model answers while one complete worker has an endpoint for it. Each forecast is a list of sentences.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set

from infctl.domain.model import EndpointState
from infctl.domain.operations.disruption import count_complete_workers
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.kv_store import KvStore
from infctl.store.spec_hash import template_hash
from infctl.view.state.snapshot import Snapshot

PREFIXES = ("pools", "groups", "endpoints")  # what a forecast needs in its snapshot
FOR_GOOD = "until another group serves it"
UNTIL_RESTARTED = "until its group has started again"


def forecast_downtime(snapshot: Snapshot, stopping: Mapping[str, str]) -> list[str]:
    """`stopping` has the groups that are down together, each with the words for how long."""
    served = _list_served(snapshot, stopping.keys())
    unserved = {}
    for group, how_long in stopping.items():
        model = _find_model(snapshot, group)
        if model and model not in served:
            unserved[model] = how_long
    return [_describe(model, how_long) for model, how_long in sorted(unserved.items())]


def forecast_specs(snapshot: Snapshot, specs: Iterable[object]) -> list[str]:
    """Forecast what storing these specs of pools and groups does. Other specs stop nothing."""
    stopping: dict[str, str] = {}
    kept_names: dict[str, set[str]] = {}
    lost_kv = []
    for spec in specs:
        if isinstance(spec, PoolSpec) and spec.name in snapshot.pools:
            rolls_out = template_hash(spec) != template_hash(snapshot.pools[spec.name])
            stopping |= _list_stopped_replicas(snapshot, spec, rolls_out=rolls_out)
            kept_names[spec.name] = _names_of(spec)
            lost_kv += forecast_lost_kv(snapshot, spec.name, spec.kv_store)
        elif isinstance(spec, GroupSpec) and snapshot.groups.get(spec.name, spec).node != spec.node:
            stopping[spec.name] = f"until group/{spec.name} has started on node/{spec.node}"
    return forecast_downtime(snapshot, stopping) + forecast_lost_names(snapshot, kept_names) + lost_kv


def forecast_rollout(snapshot: Snapshot, pool: PoolSpec) -> list[str]:
    """Forecast what the rest of a rollout does."""
    hashes = {group.template_hash for group in snapshot.groups.values() if group.pool == pool.name}
    has_old_replicas = bool(hashes - {"", template_hash(pool)})
    return forecast_downtime(snapshot, _list_stopped_replicas(snapshot, pool, rolls_out=has_old_replicas))


def forecast_lost_names(
    snapshot: Snapshot, kept_names: Mapping[str, Set[str]], how_long: str = "until another pool has that name"
) -> list[str]:
    """Forecast what happens if these pools keep only some of their models and aliases, or none."""
    lost = {name for pool in kept_names.keys() & snapshot.pools.keys() for name in _names_of(snapshot.pools[pool])}
    serving_pools = {endpoint.pool for endpoint in snapshot.endpoints.values()}
    for pool in snapshot.pools.values():
        if pool.name in kept_names:
            lost -= kept_names[pool.name]
        elif pool.name in serving_pools or pool.may_sleep:
            lost -= _names_of(pool)
    return [_describe(name, how_long) for name in sorted(lost)]


def forecast_lost_kv(snapshot: Snapshot, pool: str, new: KvStore | None) -> list[str]:
    """Name the folder that the daemons empty once the pool has this KV store instead."""
    old = snapshot.pools[pool].kv_store if pool in snapshot.pools else None
    if old is None or not old.path or (new is not None and new.path == old.path):
        return []
    return [f"the KV of pool/{pool} in {old.path} will be deleted"]


def _describe(model: str, how_long: str) -> str:
    return f"model {model} will not answer {how_long}"


def _names_of(pool: PoolSpec) -> set[str]:
    return {pool.model, *pool.aliases}


def _find_model(snapshot: Snapshot, group: str) -> str:
    """Return the model that the group serves or is about to serve, or "" if it has been drained."""
    if endpoint := snapshot.endpoints.get(group):
        return endpoint.model
    spec = snapshot.groups.get(group)
    if spec is None or group in snapshot.holds or spec.pool not in snapshot.pools:
        return ""
    return snapshot.pools[spec.pool].model


def _list_served(snapshot: Snapshot, stopping: Set[str]) -> set[str]:
    """Return the models that answer without these groups, and without those that are being drained already."""
    roles: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for group, endpoint in snapshot.endpoints.items():
        gets_requests = endpoint.state in (EndpointState.READY, EndpointState.SUSPECT)
        if gets_requests and group not in stopping and group not in snapshot.holds:
            # prefill and decode groups pair only within one revision of a pool
            roles[endpoint.model, endpoint.pool, endpoint.template_hash].append(endpoint.role)
    return {model for (model, _, _), names in roles.items() if count_complete_workers(names)}


def _list_stopped_replicas(snapshot: Snapshot, new: PoolSpec, *, rolls_out: bool) -> dict[str, str]:
    """Return the replicas of each role that the controller may leave without a ready one, and for how long."""
    replicas: dict[str, list[str]] = defaultdict(list)
    for group in snapshot.groups.values():
        if group.pool == new.name and group.template_hash:
            replicas[group.role].append(group.name)
    rollout_text = "until its new group is ready"
    if new.rollout.max_surge:
        rollout_text += ", unless that finds room beside the old one"
    stopping: dict[str, str] = {}
    for role, groups in replicas.items():
        size = len(groups) if new.roles else 0  # a removed role serves until the new ones replace it
        if spec := new.roles.get(role):
            size = spec.spares + (min(size, spec.autoscale.max) if spec.autoscale else spec.replicas)
        if not size:
            stopping |= dict.fromkeys(groups, FOR_GOOD)
        elif rolls_out and not new.min_ready and size <= new.rollout.max_unavailable:
            stopping |= dict.fromkeys(groups, rollout_text)
    return stopping
