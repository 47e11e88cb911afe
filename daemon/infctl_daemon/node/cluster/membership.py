"""Maintains the node's lease and its key, `nodes/<node>/lease`.

Invariants: `on_held` is called only after the key is written under the lease; a lease counts as lost only when the
store says so (R5), and is then replaced; a previous run's lease is resumed if it is still valid; a key under another
lease is never overwritten, so of two daemons with the same name only the first acts.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable

import msgspec

from infctl import __version__
from infctl.domain.errors import LeaseLost, StoreError
from infctl.domain.lease import LeaseState
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.keys import Keys
from infctl.store.lease_keeper import LeaseKeeper
from infctl.store.records.cluster import NodeLease
from infctl.store.stamp import now_text
from infctl_daemon.proc.procfs import boot_id
from infctl_daemon.runtime.log import Logger, error_fields

RETRY_SECONDS = 0.5


class Membership:
    """Runs until cancelled. `on_held(lease)` and `on_ended()` are called in the loop."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        node: str,
        ttl: float,
        log: Logger,
        on_held: Callable[[int], None],
        on_ended: Callable[[], None],
        previous_lease: int = 0,
        save_lease: Callable[[int], None] = lambda lease: None,
        engines_at: str = "",
    ) -> None:
        """`save_lease` stores the lease that the next run gets as `previous_lease`. It may block."""
        self._store = store
        self._keys = keys
        self._ttl = ttl
        self._log = log
        self._on_held = on_held
        self._on_ended = on_ended
        self._previous_lease = previous_lease
        self._save_lease = save_lease
        self._keeper: LeaseKeeper | None = None
        self._stopping = False
        self._address_changed = asyncio.Event()
        self.lease = 0
        self.lost = 0  # leases lost so far
        self.record = NodeLease(
            node=node,
            boot_id=boot_id(),
            incarnation=os.urandom(4).hex(),
            engines_at=engines_at,
            version=__version__,
            cache_args=True,
            content_revisions=True,
            kv_events=True,
            models=True,
            engine_plugin=True,
            kv_store=True,
            kv_slices=True,
            images=True,
            started_at=now_text(),
        )

    async def run(self) -> None:
        logged_reason = ""
        while not self._stopping:
            keeper = LeaseKeeper(self._store, self._ttl, on_change=self._log_lease_state)
            try:
                lease = await keeper.start(resume=self._previous_lease)
                self._keeper = keeper
                try:
                    await asyncio.to_thread(self._save_lease, lease)
                except OSError as error:
                    self._log.error("cannot save the lease; the next daemon must wait for its end", why=str(error))
                await self._write_key(keeper, lease)
            except StoreError as error:
                await keeper.stop(revoke=False)
                if self._previous_lease and isinstance(error, LeaseLost):
                    self._log.info("the previous run's lease has expired", lease=f"{self._previous_lease:x}")
                    self._previous_lease = 0
                    continue
                if error.reason != logged_reason:
                    self._log.warning("cannot get a lease; retrying", **error_fields(error))
                logged_reason = error.reason
                await asyncio.sleep(RETRY_SECONDS)
                continue
            logged_reason = ""
            self.lease = lease
            self._log.info("lease held", lease=f"{lease:x}", ttl_s=keeper.ttl_s, resumed=bool(self._previous_lease))
            self._previous_lease = 0
            self._on_held(lease)
            await self._wait_until_lost(keeper, lease)
            self.lease = 0
            self.lost += 1
            self._log.warning("lease lost: expired or revoked", lease=f"{lease:x}")
            self._on_ended()
            await keeper.stop(revoke=False)

    async def _write_key(self, keeper: LeaseKeeper, lease: int) -> None:
        """Write the node's key, waiting while another lease holds it. Raises LeaseLost."""
        key = self._keys.node_lease(self.record.node)
        has_logged_conflict = False
        while True:
            self._address_changed.clear()
            value = encode(self.record)
            try:
                txn = await self._store.txn([Compare.absent(key)], [Put(key, value, lease)], [Get(key)])
                if txn.succeeded:
                    return
                existing = txn.gets[0][0] if txn.gets[0] else None
                if existing is not None and existing.lease == lease:
                    if (await self._store.txn([Compare.held_by(key, lease)], [Put(key, value, lease)])).succeeded:
                        return
                elif existing is not None and not has_logged_conflict:
                    has_logged_conflict = True
                    self._log_name_conflict(existing.value)
            except LeaseLost:
                raise
            except StoreError:
                pass
            if keeper.lost.is_set():
                raise LeaseLost("the lease expired before it was used")
            await asyncio.sleep(RETRY_SECONDS)

    def _log_name_conflict(self, value: bytes) -> None:
        try:
            other = decode(NodeLease, value)
        except BadRecord:
            other = NodeLease(node=self.record.node, boot_id="", incarnation="?")
        self._log.warning(
            "another daemon has, or just had, this node's name; waiting for its lease to expire",
            incarnation=other.incarnation,
            started_at=other.started_at,
            this_boot=other.boot_id == self.record.boot_id,
            hint="node names must be unique; check node: in node.yaml",
        )

    async def _wait_until_lost(self, keeper: LeaseKeeper, lease: int) -> None:
        """Wait until the lease is lost, rewriting the key whenever the API address changes."""
        lost = asyncio.ensure_future(keeper.lost.wait())
        try:
            while not lost.done():
                address_changed = asyncio.ensure_future(self._address_changed.wait())
                await asyncio.wait({lost, address_changed}, return_when=asyncio.FIRST_COMPLETED)
                address_changed.cancel()
                if self._address_changed.is_set() and not lost.done():
                    with contextlib.suppress(LeaseLost):
                        await self._write_key(keeper, lease)
        finally:
            lost.cancel()

    def publish_address(self, address: str) -> None:
        """Publish the read API's address in the node's key."""
        if address != self.record.address:
            self.record = msgspec.structs.replace(self.record, address=address)
            self._address_changed.set()

    @property
    def holding(self) -> str:
        """`held`, `uncertain`, `lost` (a new one is being granted), or `none` before the first lease."""
        keeper = self._keeper
        return str(keeper.holding) if keeper is not None else "none"

    def _log_lease_state(self, state: LeaseState) -> None:
        if state is LeaseState.UNCERTAIN:
            self._log.warning("lease uncertain: nothing new is published, nothing is stopped")
        elif state is LeaseState.HELD:
            self._log.info("lease renewed again")

    async def stop(self, *, revoke: bool = True) -> None:
        """Revoke the lease, which deletes its keys, or leave it for the next run to resume."""
        self._stopping = True
        if self._keeper is not None:
            await self._keeper.stop(revoke=revoke)
