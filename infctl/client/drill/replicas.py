"""Faults that test the controller: a rollout, a pause, and the wait for a lost replica's replacement.

Invariant: a pause is leased, so it ends even if the drill dies. An operator's own pause is never touched.
"""

import asyncio
import contextlib
import time
from collections.abc import Collection

from infctl.client.connect import actor
from infctl.client.ops.pool_changes import restart, write_change
from infctl.client.query.rollout import follow_pool
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.model import LIVE_ROLLOUT_S
from infctl.domain.errors import Conflict, StoreError
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.controller import ControllerPause
from infctl.store.stamp import now_text
from infctl.view.state.rollout import rollout_progress
from infctl.view.state.snapshot import Snapshot

POLL_S = 0.5
PAUSE_SLACK_S = 20.0


def is_settled(snapshot: Snapshot, pool: str) -> bool:
    """Return whether the pool's templates have rolled out, and exactly the wanted groups exist and are ready."""
    progress = rollout_progress(snapshot, pool)
    return progress.over and not progress.failed


async def roll_out(store: Store, keys: Keys, pool: str, reason: str) -> str:
    """Do what `infctl rollout restart` does. Raises InfctlError if the rollout fails."""
    snapshot = await read_prefixes(store, keys, ("pools",))
    change = restart(snapshot, pool)
    assert change.spec is not None
    await write_change(store, keys, snapshot, pool, change, reason)
    await follow_pool(store, keys, change.spec, LIVE_ROLLOUT_S, lambda line: None)
    return "rolled out"


async def pause(store: Store, keys: Keys, pool: str, seconds: float, reason: str) -> str:
    """Pause the controller for `seconds`. Return the evidence that it left work undone meanwhile, or ""."""
    key = keys.controller_pause
    lease = await store.grant(seconds + PAUSE_SLACK_S)
    try:
        record = encode(ControllerPause(actor=actor(), reason=reason, at=now_text()))
        if not (await store.txn([Compare.absent(key)], [Put(key, record, lease.id)])).succeeded:
            raise Conflict("the controller is already paused", reason="DrillRefused", hint="infctl controller status")
        before = await read_prefixes(store, keys, ("groups", "pools"))
        await asyncio.sleep(seconds)
        after = await read_prefixes(store, keys, ("groups", "pools"))
    finally:
        with contextlib.suppress(StoreError):  # it expires
            await asyncio.shield(store.revoke(lease.id))
    is_unchanged = before.groups == after.groups and before.pool_status == after.pool_status
    frozen = is_unchanged and not is_settled(after, pool)
    return f"the rollout made no progress for {seconds:g} s" if frozen else ""


async def wait_for_replacement(store: Store, keys: Keys, pool: str, lost: Collection[str], seconds: float) -> str:
    """Wait until the pool is whole without the `lost` launches; describe the delay, or return "" after `seconds`."""
    began = time.monotonic()
    while (took := time.monotonic() - began) < seconds:
        snapshot = await read_prefixes(store, keys, ("pools", "groups"))
        launches = {status.launch for group, status in snapshot.group_status.items() if group in snapshot.groups}
        if is_settled(snapshot, pool) and launches.isdisjoint(lost):
            return f"replaced on another node after {took:.0f} s"
        await asyncio.sleep(POLL_S)
    return ""
