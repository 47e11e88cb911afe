"""Looks after the KV folders that this node has filled, once no launch here sweeps them.

A folder is deleted when its pool is gone or keeps its KV elsewhere, and a store in memory also when the pool has left
this host. In any other, blocks still expire. Nothing is deleted while the pool's spec is unknown (R5).

A file in the state directory marks each folder: it is named after the pool, and holds the store's path.
"""

import asyncio
import hashlib
import os
from dataclasses import dataclass
from pathlib import Path

import structlog

from infctl.adapters.kv_folder import KvFolderUnusable, sweep
from infctl.domain.errors import NotFound, StoreError
from infctl.domain.model import KV_MEMORY_PATH
from infctl.store.codec import BadRecord
from infctl.store.records.kv_store import KvStore, folder_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.proc.state_file import write_durably

log = structlog.get_logger()
CHECK_SECONDS = 10.0  # as often as a launch's sweeps
IDLE_SWEEP_SECONDS = 600.0  # nothing is written meanwhile, and blocks last for a day by default
SWEEP_DEADLINE = 60.0  # a million blocks
_IN_MEMORY = "kv-memory"
_ON_DISK = "kv-folders"


@dataclass(frozen=True)
class _Mark:
    file: Path
    pool: str
    folder: Path


def note_use(context: NodeContext, pool: str, store: KvStore) -> None:
    """Blocking. Raises OSError."""
    if store.is_in_memory:
        file = context.state_dir / _IN_MEMORY / pool
    else:
        file = context.state_dir / _ON_DISK / f"{pool}@{hashlib.sha256(os.fsencode(store.path)).hexdigest()[:16]}"
    if not file.exists():
        write_durably(file, os.fsencode(store.path))


def _list_marks(context: NodeContext, kind: str) -> list[_Mark]:
    marks = []
    for file in (context.state_dir / kind).glob("[!.]*"):  # not one that is being written
        pool = file.name.partition("@")[0]
        try:
            path = KV_MEMORY_PATH if kind == _IN_MEMORY else os.fsdecode(file.read_bytes())
        except OSError:  # it is read again next time
            continue
        if os.path.isabs(path):
            marks.append(_Mark(file, pool, folder_of(path, context.keys.cluster, pool)))
    return marks


async def keep_tidy(context: NodeContext, listed: asyncio.Event) -> None:
    """A folder on disk may hang, which must not keep memory from being freed."""
    await listed.wait()
    await asyncio.gather(_keep_tidy(context, _IN_MEMORY), _keep_tidy(context, _ON_DISK))


async def _keep_tidy(context: NodeContext, kind: str) -> None:
    now = asyncio.get_running_loop().time
    swept_at: dict[_Mark, float] = {}
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        for mark in _list_marks(context, kind):
            if mark.folder in context.kv_folders_in_use.values():  # a launch may outlast its pool's option
                continue
            try:
                store = await _find_store(context, mark)
            except StoreError, BadRecord:
                continue
            if store is None:
                swept_at.pop(mark, None)
                await _remove(mark)
            elif mark not in swept_at or now() - swept_at[mark] >= min(IDLE_SWEEP_SECONDS, store.max_age):
                swept_at[mark] = now()
                await _expire(mark, store)


async def _find_store(context: NodeContext, mark: _Mark) -> KvStore | None:
    """Return the store that still needs the folder, as it does between two launches. Raises StoreError or BadRecord."""
    try:
        store = (context.cluster.pools.get(mark.pool) or await context.read_pool(mark.pool)).kv_store
    except NotFound:
        return None
    if store is None or folder_of(store.path, context.keys.cluster, mark.pool) != mark.folder:
        return None
    has_group_here = any(group.pool == mark.pool for group, _ in context.cluster.specs.values())
    return store if has_group_here or not store.is_in_memory else None


async def free_memory(context: NodeContext) -> None:
    """Delete every store in memory. The daemon has stopped all its groups."""
    for mark in _list_marks(context, _IN_MEMORY):
        await _remove(mark)


async def _expire(mark: _Mark, store: KvStore) -> None:
    try:
        await sweep(mark.folder, SWEEP_DEADLINE, patient=True, clean=True, max_age=store.max_age, fresh=CHECK_SECONDS)
    except KvFolderUnusable as error:
        log.warning("kvstore.not_swept", folder=str(mark.folder), why=str(error), hint=error.hint)


async def _remove(mark: _Mark) -> None:
    try:
        await sweep(mark.folder, SWEEP_DEADLINE, patient=True, clean=True, drop=["*"], remove=True)
        mark.file.unlink(missing_ok=True)
    except (KvFolderUnusable, OSError) as error:  # tried again next time
        log.warning("kvstore.not_removed", folder=str(mark.folder), why=str(error), hint="it holds KV; delete it")
