"""Judges whether a pool gains anything from its KV store, for `infctl kv status` and `infctl doctor`."""

from dataclasses import dataclass

from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.kv_store import MANY_TOKENS, KvUse
from infctl.view.humanize import some_of
from infctl.view.state.contexts import measure_contexts
from infctl.view.state.snapshot import Snapshot

KEPT_SHARE = 0.8  # of its limit, which a sweep of a full store leaves
_HIDES_REUSE = (KvUse.UNSHARED, KvUse.UNAVAILABLE, KvUse.NO_ROOM, KvUse.SMALL_HOST_TIER)
_FREE_MEMORY = "free memory on that host, and check the size and the use of /dev/shm"
_WARNINGS = {
    KvUse.UNSUPPORTED: (
        "the KV layout of {groups} cannot be stored",
        "the engine's log has the reason; choose another --kv-cache-dtype, or remove spec.kvStore",
    ),
    KvUse.UNSHARED: (
        "no other launch can reuse the blocks of {groups}: the weights, an adapter or the KV scales have no digest",
        "name local files by absolute paths, and restart the group",
    ),
    KvUse.UNAVAILABLE: (
        "{groups} cannot use the store's folder",
        "create or mount spec.kvStore.path; the event kvstore.unavailable has the reason",
    ),
    KvUse.NO_ROOM: ("the store in memory of {groups} has hardly any room", _FREE_MEMORY),
    KvUse.SMALL_HOST_TIER: (
        "the host tier of {groups} is smaller than the GPU's cache, so only a part of the contexts is stored",
        "add --hicache-host-memory-mode buffer_only to the engineArgs, or enlarge the tier",
    ),
    KvUse.NEVER_REUSED: (
        "nothing was ever reused, although {groups} wrote over {tokens:,} tokens",
        "if a stream has migrated, check that the groups share the folder and an identity (docs/operate/kv-store.md)",
    ),
}


@dataclass(frozen=True, slots=True)
class PoolKvUse:
    """`reused`: whether a serving launch has loaded a block; None if that is unknown."""

    reused: bool | None
    warning: str = ""
    hint: str = ""


def judge_kv_use(snapshot: Snapshot, pool: str) -> PoolKvUse:
    groups_by_use: dict[str, list[str]] = {}
    for name, endpoint in sorted(snapshot.endpoints.items()):
        if endpoint.pool == pool and endpoint.kv_identity and name in snapshot.group_status:
            groups_by_use.setdefault(snapshot.group_status[name].kv_use, []).append(f"group/{name}")
    reused: bool | None = KvUse.REUSED in groups_by_use
    is_unknown = not groups_by_use or any(use in groups_by_use for use in ("", *_HIDES_REUSE))
    if is_unknown and not reused:
        reused = None
    if reused is not False:
        groups_by_use.pop(KvUse.NEVER_REUSED, None)
    for use, (warning, hint) in _WARNINGS.items():
        if use in groups_by_use:
            return PoolKvUse(reused, warning.format(groups=some_of(groups_by_use[use]), tokens=MANY_TOKENS), hint)
    for endpoint in snapshot.endpoints.values():
        if endpoint.pool == pool and (shortage := _describe_shortage(snapshot, endpoint)):
            hint = "raise spec.kvStore.sizeMib, or make room in its file system"
            return PoolKvUse(reused, shortage, _FREE_MEMORY if endpoint.kv_in_memory else hint)
    return PoolKvUse(reused)


def _list_sharers(snapshot: Snapshot, endpoint: EndpointRecord) -> list[EndpointRecord]:
    """Return those that use the same folder. One that is not in memory is assumed to be the same on all hosts."""
    return [
        other
        for other in snapshot.endpoints.values()
        if other.pool == endpoint.pool and other.kv_identity and other.kv_in_memory == endpoint.kv_in_memory
        if other.node == endpoint.node or not endpoint.kv_in_memory
    ]


def _describe_shortage(snapshot: Snapshot, endpoint: EndpointRecord) -> str:
    status = snapshot.group_status.get(endpoint.group)
    if status is None or not status.kv_store_tokens:
        return ""
    capacity = int(KEPT_SHARE * status.kv_store_tokens)
    live = measure_contexts(snapshot, _list_sharers(snapshot, endpoint)).tokens
    where = f" on node/{endpoint.node}" if endpoint.kv_in_memory else ""
    return (
        f"the store{where} keeps about {capacity:,} tokens, but live contexts have {live:,}" if live > capacity else ""
    )


def list_readers(snapshot: Snapshot, group: str) -> frozenset[str]:
    """Return the groups that would find the contexts of this one in the store."""
    endpoint = snapshot.endpoints[group]
    status = snapshot.group_status.get(group)
    is_broken = status is None or status.kv_use in (KvUse.UNSUPPORTED, *_HIDES_REUSE)
    if not endpoint.kv_identity or is_broken or _describe_shortage(snapshot, endpoint):
        return frozenset()
    sharers = _list_sharers(snapshot, endpoint)
    return frozenset(other.group for other in sharers if other.kv_identity == endpoint.kv_identity)
