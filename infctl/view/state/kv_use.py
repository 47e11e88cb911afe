"""Judges whether a pool gains anything from its KV store, for `infctl kv status` and `infctl doctor`."""

from __future__ import annotations

from dataclasses import dataclass

from infctl.store.records.kv_store import MANY_TOKENS, KvUse
from infctl.view.humanize import some_of
from infctl.view.state.snapshot import Snapshot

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
    is_unknown = not groups_by_use or any(use in groups_by_use for use in ("", KvUse.UNSHARED, KvUse.UNAVAILABLE))
    if is_unknown and not reused:
        reused = None
    if reused is not False:
        groups_by_use.pop(KvUse.NEVER_REUSED, None)
    for use, (warning, hint) in _WARNINGS.items():
        if use in groups_by_use:
            return PoolKvUse(reused, warning.format(groups=some_of(groups_by_use[use]), tokens=MANY_TOKENS), hint)
    return PoolKvUse(reused)
