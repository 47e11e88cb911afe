"""The gateway's leases: held ones, replaced when lost, and rotating ones that just expire.

`id` is 0 while there is no lease, and writers wait. An outage never changes it (R5). With roles on, newer etcd servers
check every key of a lease on each put, so no lease is given many keys.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

import structlog

from infctl.domain.errors import RequestStoreUnavailable, StoreError
from infctl.domain.lease import LeaseState
from infctl.ports.request_store import RequestStore
from infctl.store.lease_keeper import LeaseKeeper

log = structlog.get_logger()
RETRY_SECONDS = 0.5  # several tries fit into a lease's TTL
KEYS_PER_LEASE = 128  # with so few, etcd's check of roles costs about 1 %


class HeldLease:
    """Keeps a lease of `ttl` seconds alive. `lost` counts confirmed losses; `on_new` runs after each replacement."""

    def __init__(self, store: RequestStore, ttl: float, on_new: Callable[[], None] = lambda: None) -> None:
        self._store = store
        self._ttl = ttl
        self._on_new = on_new
        self._keeper: LeaseKeeper | None = None
        self.id = 0
        self.lost = 0

    def current(self) -> int:
        return self.id

    @property
    def holds(self) -> bool:
        """Whether the lease was renewed within its TTL, so that no peer can consider us gone."""
        return bool(self.id) and self._keeper is not None and self._keeper.holding is LeaseState.HELD

    def renew_soon(self) -> None:
        if self._keeper is not None:
            self._keeper.renew_soon()

    async def run(self) -> None:
        is_first = True
        while True:
            keeper = LeaseKeeper(self._store, self._ttl)
            try:
                self.id = await keeper.start()
            except StoreError:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._keeper = keeper
            if not is_first:
                log.warning("lease.replaced", lease=f"{self.id:x}")
                self._on_new()
            is_first = False
            try:
                await keeper.lost.wait()
                self.id = 0
                self.lost += 1
            finally:
                await keeper.stop(revoke=False)

    async def release(self) -> None:
        """Revoke the lease, which deletes its keys."""
        lease = self.id
        self.id = 0
        if lease:
            await self._store.revoke(lease, timeout=1.0)


class LeasePool:
    """Held leases for up to KEYS_PER_LEASE streams each. It grows with the peak of streams, one lease ahead."""

    def __init__(self, store: RequestStore, ttl: float, on_new: Callable[[], None]) -> None:
        self._make_lease = partial(HeldLease, store, ttl, on_new)
        self._streams: dict[HeldLease, set[str]] = {}
        self._lease_of: dict[str, HeldLease] = {}
        self._unstarted: asyncio.Queue[HeldLease] = asyncio.Queue()
        self._add_lease()

    def _add_lease(self) -> None:
        self._streams[lease := self._make_lease()] = set()
        self._unstarted.put_nowait(lease)

    def _find_lease_with_room(self) -> HeldLease:
        return next(lease for lease, streams in self._streams.items() if len(streams) < KEYS_PER_LEASE)

    def current(self) -> int:
        """Return the lease that the next stream would get."""
        return self._find_lease_with_room().id

    def assign(self, stream_id: str) -> HeldLease:
        """Return the stream's lease, which stays the same until `release`."""
        if stream_id not in self._lease_of:
            self._lease_of[stream_id] = lease = self._find_lease_with_room()
            self._streams[lease].add(stream_id)
            if len(self._lease_of) > (len(self._streams) - 0.5) * KEYS_PER_LEASE:
                self._add_lease()
        return self._lease_of[stream_id]

    def release(self, stream_id: str) -> None:
        if (lease := self._lease_of.pop(stream_id, None)) is not None:
            self._streams[lease].discard(stream_id)

    def renew_soon(self) -> None:
        for lease in self._streams:
            lease.renew_soon()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task((await self._unstarted.get()).run())


class RotatingLease:
    """Grants a new lease of `ttl` seconds after `interval` seconds or KEYS_PER_LEASE uses, and never renews one.

    The old lease serves until the new one is granted.
    """

    def __init__(self, store: RequestStore, *, ttl: float, interval: float) -> None:
        self._store = store
        self.ttl = ttl
        self._interval = interval
        self._uses = 0
        self._used_up = asyncio.Event()
        self.id = 0

    def current(self) -> int:
        self._uses += 1
        if self._uses >= KEYS_PER_LEASE:
            self.rotate()
        return self.id

    def rotate(self) -> None:
        self._used_up.set()

    async def run(self) -> None:
        is_failing = False
        while True:
            try:
                self.id = (await self._store.grant(self.ttl)).id
            except StoreError as error:
                if isinstance(error, RequestStoreUnavailable) and not is_failing:  # etcd's watcher reports etcd
                    log.warning("request_store.unavailable", why=error.message, hint=error.hint)
                is_failing = True
                await asyncio.sleep(RETRY_SECONDS)
                continue
            is_failing = False
            self._uses = 0
            self._used_up.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._interval):
                    await self._used_up.wait()
