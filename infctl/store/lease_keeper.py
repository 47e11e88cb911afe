"""Keeps one lease alive and tracks whether its holder may rely on it (R5); `domain.lease` has the arithmetic.

Only the store's confirmation makes a lease *lost*. An unavailable store makes it *uncertain* after the deadline, until
a renewal succeeds. Holders must check `holding` right before they act: after a process pause, events arrive late but
the clock is correct.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Self

from infctl.domain.errors import InvariantBroken, LeaseLost, StoreError
from infctl.domain.lease import LeaseClock, LeaseState
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Lease

_log = logging.getLogger(__name__)

RENEWAL_TIMEOUT_S = 1.5  # timeout of one renewal, after which the next member is tried
RETRY_S = 0.2


class LeaseKeeper:
    """Grants a lease at `start()` and renews it in the background until `stop()` or its confirmed loss.

    `lost` and `uncertain` are events to wait for; `on_change` is called on the loop with each new `LeaseState`.
    """

    def __init__(
        self,
        store: RequestStore,
        ttl_s: float,
        clock: Callable[[], float] = time.monotonic,
        *,
        on_change: Callable[[LeaseState], None] | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._store = store
        self._ttl_s = ttl_s
        self._now = clock
        self._on_change = on_change
        self._sleep = sleep
        self._clock: LeaseClock | None = None
        self._reported_state = LeaseState.HELD
        self._tasks: list[asyncio.Task[None]] = []
        self._is_renewal_urgent = False
        self._renewed = asyncio.Event()
        self.lost = asyncio.Event()
        self.uncertain = asyncio.Event()

    @property
    def lease_id(self) -> int:
        return self._granted_clock.lease

    @property
    def deadline(self) -> float:
        """The time until which nobody else can hold what this lease protects."""
        return self._granted_clock.deadline

    @property
    def ttl_s(self) -> float:
        """The granted TTL."""
        return self._granted_clock.ttl

    @property
    def holding(self) -> LeaseState:
        """What the holder may do at this moment."""
        return self._granted_clock.holding(self._now())

    async def start(self, *, resume: int = 0, timeout: float = 5.0) -> int:
        """Grant a lease, or `resume` one from a previous run, and start renewing it; return its id.

        Raises StoreError and may be retried; raises LeaseLost only if the lease to resume is gone.
        """
        if self._clock is not None:
            raise InvariantBroken("a lease keeper starts once; a new lease needs a new keeper")
        sent_at = self._now()
        if resume:
            lease = Lease(resume, await self._store.keep_alive(resume, timeout=timeout))
        else:
            lease = await self._store.grant(self._ttl_s, timeout=timeout)
        self._clock = LeaseClock.granted(lease.id, lease.ttl_s, sent_at)
        self._tasks = [
            asyncio.create_task(self._renew(), name=f"lease-renew {lease.id:x}"),
            asyncio.create_task(self._watch_deadline(), name=f"lease-guard {lease.id:x}"),
        ]
        return lease.id

    def renew_soon(self) -> None:
        """Renew ahead of time, which shows whether a restored store still has the lease."""
        if self._tasks and not self._is_renewal_urgent:  # or frequent calls would cancel every renewal
            self._is_renewal_urgent = True
            renewal = self._tasks[0]
            renewal.cancel()
            self._tasks[0] = asyncio.create_task(self._renew(), name=renewal.get_name())

    async def stop(self, *, revoke: bool = True, timeout: float = 2.0) -> None:
        """Stop renewing. With `revoke` the keys are deleted now or, if the store is unavailable, at expiry."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if revoke and self._clock is not None and not self._clock.lost:
            try:
                await self._store.revoke(self._clock.lease, timeout=timeout)
            except StoreError as error:
                _log.info("lease %x is left to expire: %s", self._clock.lease, error.message)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    @property
    def _granted_clock(self) -> LeaseClock:
        if self._clock is None:
            raise InvariantBroken("the lease was not granted yet")
        return self._clock

    async def _renew(self) -> None:
        failed = False
        while not self._granted_clock.lost:
            wait = self._granted_clock.next_renewal(self._now())
            await self._sleep(min(wait, RETRY_S) if failed or self._is_renewal_urgent else wait)
            sent_at = self._now()
            try:
                ttl = await self._store.keep_alive(self._granted_clock.lease, timeout=RENEWAL_TIMEOUT_S)
            except LeaseLost:
                self._clock = self._granted_clock.answered_gone()
            except Exception as error:  # any other error leaves the lease's fate unknown
                if not failed:
                    level = logging.WARNING if isinstance(error, StoreError) else logging.ERROR
                    _log.log(level, "lease %x was not renewed, retrying: %s", self._granted_clock.lease, error)
                failed = True
            else:
                self._clock = self._granted_clock.renewed(ttl, sent_at)
                failed = False
                self._renewed.set()
            self._is_renewal_urgent = False
            self._notify()

    async def _watch_deadline(self) -> None:
        """Report the deadline on time, even during a renewal."""
        while not self._granted_clock.lost:
            remaining = self._granted_clock.deadline - self._now()
            if remaining > 0:
                await self._sleep(remaining)
                continue
            # after the deadline only a response changes the state
            self._renewed.clear()
            self._notify()
            await self._renewed.wait()

    def _notify(self) -> None:
        holding = self.holding
        if holding is self._reported_state:
            return
        self._reported_state = holding
        if holding is LeaseState.LOST:
            self.lost.set()
        if holding is LeaseState.UNCERTAIN:
            self.uncertain.set()
        else:
            self.uncertain.clear()
        if self._on_change is not None:
            try:
                self._on_change(holding)
            except Exception:
                _log.exception("the listener of lease %x failed; renewal continues", self._granted_clock.lease)
