"""Takes a temporary cluster's KV store away as an unmount would, brings it back, and inspects it afterwards."""

import asyncio
import contextlib
import time
from pathlib import Path

from infctl.adapters.kv_folder import KvFolderUnusable, sweep
from infctl.client.local.plan import POOL, Layout
from infctl.store.records.kv_store import folder_of

READ_S = 30.0
SWEPT_S = 75.0  # until daemons have swept a write that the fault cut off


def _unmounted_path(layout: Layout) -> Path:
    return layout.kv_store.with_suffix(".lost")


async def take_away(layout: Layout, cluster: str) -> str:
    """Return the evidence that the store was in use, or ""."""
    layout.kv_store.rename(_unmounted_path(layout))
    with contextlib.suppress(KvFolderUnusable):
        if blocks := (await sweep(folder_of(str(_unmounted_path(layout)), cluster, POOL), READ_S)).blocks:
            return f"{blocks} blocks out of reach"
    return ""


def bring_back(layout: Layout) -> None:
    with contextlib.suppress(FileNotFoundError):
        _unmounted_path(layout).rename(layout.kv_store)


async def left_in_store(layout: Layout, cluster: str) -> int | None:
    """Wait for the daemons' sweeps; return the number of unpublished and corrupt blocks, or None if it is unknown."""
    deadline = time.monotonic() + SWEPT_S
    while True:
        try:
            contents = await sweep(folder_of(str(layout.kv_store), cluster, POOL), READ_S, verify=True)
        except KvFolderUnusable:
            return None
        leftovers = contents.writing + contents.orphans + len(contents.corrupt)
        if not leftovers or time.monotonic() > deadline:
            return leftovers
        await asyncio.sleep(1.0)
