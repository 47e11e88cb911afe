"""Inspects and cleans pools' KV stores. The settings come from etcd, and the blocks from the folder on this host."""

from __future__ import annotations

from typing import Any

import msgspec

from infctl.adapters.kv_folder import KvFolderUnusable, sweep
from infctl.config.validation.check import nearest
from infctl.domain.errors import NotFound
from infctl.domain.model import Role
from infctl.store.kv_store import KvStore, folder_of
from infctl.view.models.resources import API_VERSION, Metadata
from infctl.view.models.specs import kv_store_spec
from infctl.view.reports.kv_store import KvFolderView, KvStoreReportView, KvStoreStatusView
from infctl.view.state.kv_use import PoolKvUse, judge_kv_use
from infctl.view.state.snapshot import Snapshot

PREFIXES = ("pools", "groups", "endpoints")


def stores_of(s: Snapshot, pool: str) -> dict[str, KvStore]:
    """Return the store of that pool, or those of all pools. Raises NotFound."""
    if pool and pool not in s.pools:
        near = nearest(pool, sorted(s.pools))
        raise NotFound(f"pool/{pool} not found", hint=f"did you mean pool/{near}?" if near else "infctl get pools")
    found = {name: one.kv_store for name, one in sorted(s.pools.items()) if one.kv_store and pool in ("", name)}
    if not found:
        who = f"pool/{pool} has no" if pool else "no pool has a"
        raise NotFound(f"{who} KV store", hint="set spec.kvStore.path in the pool, and infctl apply it")
    return found


async def examine(
    s: Snapshot, cluster: str, pool: str, store: KvStore, seconds: float, **order: Any
) -> KvStoreReportView:
    """Carry out an order of `infctl_engine.kv_sweep` on the pool's folder, and report on the store."""
    folder = folder_of(store.path, cluster, pool)
    contents = None
    problem = None
    launches = {group: status.launch for group, status in s.group_status.items()}
    try:
        found = await sweep(folder, seconds, size=store.size, max_age=store.max_age, launches=launches, **order)
        contents = KvFolderView(**msgspec.structs.asdict(found))
    except KvFolderUnusable as error:
        problem = error.message
    serving = [one for _, one in sorted(s.endpoints.items()) if one.pool == pool and one.role != Role.DECODE]
    current = pool in s.pools and s.pools[pool].kv_store == store
    groups = {one.group: one.kv_identity or None for one in serving if current}
    use = judge_kv_use(s, pool) if current else PoolKvUse(reused=None)
    return KvStoreReportView(
        api_version=API_VERSION,
        metadata=Metadata(name=pool, created_at=None),
        spec=kv_store_spec(store),
        status=KvStoreStatusView(
            folder=str(folder),
            groups=groups,
            contents=contents,
            problem=problem,
            reused=use.reused,
            warning=use.warning or None,
            hint=use.hint or None,
        ),
    )
