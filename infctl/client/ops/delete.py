"""`infctl delete`: removes a verdict, or the spec of a group or pool, whose processes the daemons then stop.

Invariant: a serving group is deleted only with force, and a pool only when it has no hand-written groups; the
controller drains and removes its replicas. The write is conditional on what was checked. A group's generation is never
deleted, so a later group of that name continues from it.
"""

import contextlib
from dataclasses import dataclass

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, NotFound, StoreFull
from infctl.ports.store import Compare, Delete, Op, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, GroupSpec
from infctl.view.state import downtime
from infctl.view.state.nodes import groups_on

_MAX_LISTED_GROUPS = 5


@dataclass(frozen=True, slots=True)
class DeleteTarget:
    """An object to delete, as it was when checked, and the number of streams running on it.

    `replicas` counts the groups that the controller made for a pool; `replica_of` is the pool of such a group.
    """

    address: str
    revision: int
    serves: bool = False
    streams: int = 0
    replicas: int = 0
    replica_of: str = ""


async def read_object(store: Store, keys: Keys, address: str) -> DeleteTarget:
    """Read the object. Raises NotFound, or Conflict for a pool that has hand-written groups."""
    kind, _, name = address.partition("/")
    kv = await store.get(keys.pool_spec(name) if kind == "pool" else keys.group_spec(name))
    if kv is None:
        raise NotFound(f"{address} not found", hint=f"infctl get {kind}s")
    if kind == "pool":
        return await _check_pool_deletable(store, keys, name, kv.mod_revision)
    snapshot = await read_prefixes(store, keys, ("endpoints", "gateways"))
    endpoint = snapshot.endpoints.get(name)
    loads = [gateway.launches.get(endpoint.launch) for gateway in snapshot.gateways.values()] if endpoint else []
    streams = sum(load.streams for load in loads if load)
    pool = ""
    with contextlib.suppress(BadRecord):
        spec = decode(GroupSpec, kv.value)
        pool = spec.pool if spec.template_hash else ""
    return DeleteTarget(address, kv.mod_revision, endpoint is not None, streams, replica_of=pool)


def check(target: DeleteTarget, *, force: bool) -> None:
    """Raise Conflict for a serving group, unless forced."""
    if target.serves and not force:
        raise Conflict(
            f"{target.address} is still serving",
            reason="StillServes",
            hint=f"run infctl drain {target.address} first; with --force its streams migrate or fail",
        )


async def forecast_delete(store: Store, keys: Keys, address: str) -> list[str]:
    """Say which models and data are lost with this pool, group or node. Raises StoreError."""
    kind, _, name = address.partition("/")
    snapshot = await read_prefixes(store, keys, downtime.PREFIXES)
    if kind == "pool":
        return downtime.forecast_lost_names(snapshot, {name: set()}) + downtime.forecast_lost_kv(snapshot, name, None)
    groups = groups_on(snapshot, name) if kind == "node" else [name]
    return downtime.forecast_downtime(snapshot, dict.fromkeys(groups, downtime.FOR_GOOD))


async def _check_pool_deletable(store: Store, keys: Keys, name: str, revision: int) -> DeleteTarget:
    snapshot = await read_prefixes(store, keys, ("groups",))
    groups = sorted(
        f"group/{group}" for group, spec in snapshot.groups.items() if spec.pool == name and not spec.template_hash
    )
    if groups:
        more = f" and {len(groups) - _MAX_LISTED_GROUPS} more" if len(groups) > _MAX_LISTED_GROUPS else ""
        raise Conflict(
            f"pool/{name} still has {', '.join(groups[:_MAX_LISTED_GROUPS])}{more}",
            reason="PoolHasGroups",
            hint="delete them first, or apply them with another pool",
        )
    return DeleteTarget(f"pool/{name}", revision, replicas=sum(spec.pool == name for spec in snapshot.groups.values()))


async def delete(store: Store, keys: Keys, target: DeleteTarget, *, reason: str, force: bool = False) -> None:
    """Delete the object. Raises Conflict if it has changed, or is serving and `force` is not set."""
    kind, _, name = target.address.partition("/")
    if kind == "pool":
        # the confirmation prompt may have been open for minutes
        await _check_pool_deletable(store, keys, name, target.revision)
        compares = [Compare.unchanged(keys.pool_spec(name), target.revision)]
        deletes: list[Op] = [Delete(f"{keys.pools}{name}/", prefix=True), Delete(keys.disruption(name))]
    else:
        compares = [Compare.unchanged(keys.group_spec(name), target.revision)]
        if not force:
            compares.append(Compare.absent(keys.endpoint(name)))
        deletes = [Delete(keys.group_spec(name))]
    event = operator_event("spec.deleted", target.address, reason="", message=reason)
    if not await _write(store, keys, compares, deletes, event):
        check(await read_object(store, keys, target.address), force=force)
        raise Conflict(f"{target.address} was modified concurrently", hint="check its current state, then try again")


async def find_verdict(store: Store, keys: Keys, address: str) -> str:
    """Return the verdict's key. Raises NotFound."""
    name = address.partition("/")[2]
    for key in (keys.poison_requests + name, keys.load_limits + name):
        if await store.get(key):
            return key
    raise NotFound(f"{address} not found", hint="infctl get verdicts")


async def delete_verdict(store: Store, keys: Keys, key: str, *, reason: str) -> None:
    """Delete it whatever its revision, since gateways rewrite a load limit as they raise it."""
    event = operator_event("verdict.deleted", f"verdict/{keys.parts(key)[-1]}", reason)
    await _write(store, keys, [], [Delete(key)], event)


async def _write(store: Store, keys: Keys, compares: list[Compare], deletes: list[Op], event: EventRecord) -> bool:
    with uncertain_write(f"{event.subject} may have been deleted", f"infctl get {event.subject}"):
        try:
            return await audited_write(store, keys, compares, deletes, event)
        except StoreFull:  # a full etcd takes no event, but must still let operators delete
            return (await store.txn(compares, deletes)).succeeded
