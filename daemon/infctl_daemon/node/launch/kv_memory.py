"""Deletes a pool's KV store in memory once the pool has left this host, or it would hold that memory until a reboot.

A file in `kv-memory/` of the state directory names each folder that this node has filled. Nothing is deleted before the
daemon knows its groups (R5).
"""

import asyncio
import os
from pathlib import Path

import structlog

from infctl.adapters.kv_folder import KvFolderUnusable, sweep
from infctl.domain.model import KV_MEMORY_PATH
from infctl.store.records.kv_store import folder_of
from infctl_daemon.node.context import NodeContext

log = structlog.get_logger()
CHECK_SECONDS = 10.0  # as often as the sweeps
REMOVE_DEADLINE = 60.0  # a million blocks


def _marks(context: NodeContext) -> Path:
    return context.state_dir / "kv-memory"


def note_use(context: NodeContext, pool: str) -> None:
    """Blocking. Raises OSError."""
    _marks(context).mkdir(mode=0o700, exist_ok=True)
    (_marks(context) / pool).touch()


async def keep_removing(context: NodeContext, listed: asyncio.Event) -> None:
    await listed.wait()
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        await remove_unused(context)


async def remove_unused(context: NodeContext, *, is_leaving: bool = False) -> None:
    """With `is_leaving`, the daemon has stopped all its groups."""
    for mark in _marks(context).glob("*"):
        if not is_leaving and _is_used(context, mark.name):
            continue
        folder = folder_of(KV_MEMORY_PATH, context.keys.cluster, mark.name)
        try:
            if os.path.lexists(folder):
                await sweep(folder, REMOVE_DEADLINE, clean=True, drop=["*"], remove=True)
            mark.unlink()
        except (KvFolderUnusable, OSError) as error:  # tried again next time
            log.warning("kvstore.not_removed", folder=str(folder), why=str(error), hint="it holds memory; delete it")


def _is_used(context: NodeContext, pool: str) -> bool:
    """A launch may outlast its pool's option. Between two launches, the folder is most useful."""
    if pool in context.kv_memory_users.values():
        return True
    spec = context.cluster.pools.get(pool)
    has_option = spec is not None and spec.kv_store is not None and spec.kv_store.is_in_memory
    return has_option and any(group.pool == pool for group, _ in context.cluster.specs.values())
