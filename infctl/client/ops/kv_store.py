"""Inspects and cleans pools' KV stores. The settings come from etcd, and the blocks from the folder on this host."""

from typing import Any

import msgspec

from infctl.adapters.kv_folder import KvFolderUnusable, sweep
from infctl.config.validation.check import nearest
from infctl.domain.errors import NotFound
from infctl.domain.model import Role
from infctl.store.records.kv_store import KvStore, folder_of
from infctl.view.models.resources import API_VERSION, Metadata
from infctl.view.models.specs import kv_store_spec
from infctl.view.reports.kv_store import KvFolderView, KvStoreReportView, KvStoreStatusView
from infctl.view.state.kv_use import PoolKvUse, judge_kv_use
from infctl.view.state.snapshot import Snapshot

PREFIXES = ("pools", "groups", "endpoints")
VERIFY_SECONDS = 3600.0  # it reads every block, and a store may hold hundreds of gigabytes


def stores_of(snapshot: Snapshot, pool: str) -> dict[str, KvStore]:
    """Return the store of that pool, or those of all pools. Raises NotFound."""
    if pool and pool not in snapshot.pools:
        suggestion = nearest(pool, sorted(snapshot.pools))
        raise NotFound(
            f"pool/{pool} not found", hint=f"did you mean pool/{suggestion}?" if suggestion else "infctl get pools"
        )
    stores = {
        name: spec.kv_store for name, spec in sorted(snapshot.pools.items()) if spec.kv_store and pool in ("", name)
    }
    if not stores:
        subject = f"pool/{pool} has no" if pool else "no pool has a"
        raise NotFound(f"{subject} KV store", hint="set spec.kvStore.path in the pool, and infctl apply it")
    return stores


async def examine(
    snapshot: Snapshot, cluster: str, pool: str, store: KvStore, seconds: float, **sweep_options: Any
) -> KvStoreReportView:
    """Carry out an order of `infctl_engine.kv_sweep` on the pool's folder, and report on the store."""
    folder = folder_of(store.path, cluster, pool)
    contents = None
    problem = None
    launches = {group: status.launch for group, status in snapshot.group_status.items()}
    try:
        swept = await sweep(folder, seconds, size=store.size, max_age=store.max_age, launches=launches, **sweep_options)
        contents = KvFolderView(**msgspec.structs.asdict(swept))
    except KvFolderUnusable as error:
        problem = error.message
    serving = [
        endpoint
        for _, endpoint in sorted(snapshot.endpoints.items())
        if endpoint.pool == pool and endpoint.role != Role.DECODE
    ]
    is_current = pool in snapshot.pools and snapshot.pools[pool].kv_store == store
    groups = {endpoint.group: endpoint.kv_identity or None for endpoint in serving if is_current}
    use = judge_kv_use(snapshot, pool) if is_current else PoolKvUse(reused=None)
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
