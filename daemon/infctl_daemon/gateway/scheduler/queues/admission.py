"""Admission control: a new request gets a place in the pool at once, waits briefly for one, or is rejected at once.

An admitted request has its place if it dispatches without yielding; it may then wait in the slot queue. Only the
streams that would start before it count against the pool's capacity, so a flood keeps out neither a higher class nor a
lighter key. The rules are in `domain.routing.queues.admission`; this module adds the futures and the clock.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from infctl.domain.model import Endpoint, Role, Variant
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.pairs import by_variant
from infctl.domain.routing.queues.admission import (
    BYTES_PER_WAITING_TOKEN,
    RAISE_QUEUE,
    AdmissionLimits,
    Priority,
    QueueKey,
    QueueRejection,
    Saturation,
    count_free,
    may_wait,
)
from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter
from infctl.domain.routing.queues.retry_budget import OF_ADMITTED, allowed
from infctl.domain.routing.queues.shedding import Excess, choose_to_shed
from infctl.domain.routing.queues.token_bucket import TokenBucket
from infctl.domain.routing.selection import NoRoute, why_not
from infctl.domain.routing.tenant import Tenant
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.queues.slot_queue import SlotQueue

REFUSAL_WINDOW = 6.0  # seconds; longer than the controller takes between two looks
REFUSAL_HOLD = 1.0  # seconds; see `refused_by`

_GAVE_WAY = "this gateway is at its limit of streams or memory, and gave the place to a higher class or a lighter key"
_PRIORITIES = tuple(Priority)  # by `Tenant.priority`


class Admission:
    """`count_streams` counts those of this gateway, and `on_limit` is told when that number keeps a request out.

    Unless the bounds say otherwise, waiting prompts may take `spare_bytes`.
    """

    def __init__(
        self,
        table: RoutingWatcher,
        slot_queue: SlotQueue,
        bounds: AdmissionLimits,
        counters: dict[str, int],
        count_streams: Callable[[], int],
        now: Callable[[], float],
        on_limit: Callable[[str], None],
        spare_bytes: int,
    ) -> None:
        self._spare_bytes = spare_bytes
        self.bounds = bounds
        self.slot_queue = slot_queue
        self.awaiting_launch: dict[str, FairQueue] = {}  # by model; the launch queue fills them
        self._table = table
        self._counters = counters
        self._streams = count_streams
        self._now = now
        self._on_limit = on_limit
        self._queues: dict[QueueKey, FairQueue] = {}
        self._futures: dict[Waiter, asyncio.Future[QueueRejection | None]] = {}
        self._entering: dict[str, int] = defaultdict(int)
        self._refusals: RecentCounts[str] = RecentCounts(REFUSAL_WINDOW)  # by model
        self._retry_budget = TokenBucket.full(*allowed(0), now())
        self._earned_retries = 0.0  # retries not yet added to the bucket

    async def enter(self, key: QueueKey, waiter: Waiter, timeout: float) -> None:
        """Wait until the pool has room for the waiter's streams. Dispatch them without yielding.

        Raises ClientError if the model is not served, or no capacity is expected in time.
        """
        count = waiter.count
        endpoints = self._find_endpoints(key)
        if isinstance(endpoints, NoRoute):
            raise ClientError(*why_not(endpoints, key.model, known=self._table.serves(key.model)))
        to_shed = self._choose_to_shed(key, waiter)
        ahead = self._queues[key].ahead(waiter.tenant) if key in self._queues else 0
        needed = self._limit_to_capacity(endpoints, waiter) if count > 1 else waiter
        if not self._fits(key, endpoints, waiter.tenant, needed.count + ahead + self._entering.get(key.model, 0)):
            self._make_room_to_wait(key, endpoints, needed)
            await self._wait(key, needed, min(timeout, self.bounds.wait))
            to_shed = self._choose_to_shed(key, waiter)
        self.slot_queue.shed(to_shed, _GAVE_WAY)
        self._count_admitted(count)

    def _choose_to_shed(self, key: QueueKey, waiter: Waiter) -> list[Waiter]:
        """Return the waiters that must make room under this gateway's limits. Raises ClientError if too few can."""
        max_bytes = self.bounds.waiting_bytes or self._spare_bytes
        waiting_tokens = self.slot_queue.count_tokens()
        excess = Excess(
            streams=min(waiter.count, self._streams() + waiter.count - self.bounds.streams),
            tokens=min(
                waiter.tokens, waiting_tokens, waiting_tokens + waiter.tokens - max_bytes // BYTES_PER_WAITING_TOKEN
            ),
        )
        if excess.fits:
            return []
        limit = f"{self.bounds.streams} streams; raise admission.maxStreams or add a gateway"
        if excess.streams <= 0:
            limit = f"{max_bytes // 2**20} MiB for waiting prompts; raise admission.maxWaitingMib or add a gateway"
        self._on_limit(f"it is at its limit of {limit}")
        to_shed = self.slot_queue.choose_to_shed(key.model, waiter, excess)
        if to_shed is None:
            raise self._refuse(QueueRejection(f"this gateway is at its limit of {limit}", 1))
        return to_shed

    def _limit_to_capacity(self, endpoints: list[Endpoint], waiter: Waiter) -> Waiter:
        """Let a batch that is larger than the pool ask for half of it, because a pool in use is never all free."""
        priority = _PRIORITIES[waiter.tenant.priority]
        capacity = max(
            count_free(members, {}, priority, self.bounds, enough=waiter.count)
            for members in self._split_by_variant(endpoints)
        )
        return waiter if waiter.count <= capacity else replace(waiter, count=max(1, capacity // 2))

    def _make_room_to_wait(self, key: QueueKey, endpoints: list[Endpoint], waiter: Waiter) -> None:
        """If the queue is full, shed the requests that would be served last. Raises ClientError if this is one."""
        queue = self._queues.get(key) or FairQueue()
        rejection = may_wait(queue, waiter, self._measure_saturation(key.model, endpoints), self.bounds)
        if rejection is None:
            return
        if rejection.excess is None or (to_shed := choose_to_shed(waiter, rejection.excess, queue)) is None:
            self.count_refusal(key.model)
            raise self._refuse(rejection)
        for other in to_shed:
            self.count_refusal(key.model)
            queue.leave(other)
            if not self._futures[other].done():
                self._futures[other].set_result(rejection)

    def wake(self) -> None:
        """Fill the free slots, and admit queued requests in order while there is capacity."""
        self.slot_queue.wake()
        for key, queue in list(self._queues.items()):
            endpoints = self._find_endpoints(key)
            while not isinstance(endpoints, NoRoute) and (waiter := queue.head()) is not None:
                future = self._futures[waiter]
                if future.done():  # its client disconnected in this loop iteration
                    queue.leave(waiter)
                    continue
                if not self._fits(key, endpoints, waiter.tenant, waiter.count + self._entering[key.model]):
                    break  # no overtaking, or a request with many choices would starve
                self._entering[key.model] += waiter.count
                future.set_result(None)
                queue.serve(waiter, waiter.cost)
            if not queue.queued:
                del self._queues[key]

    def update_peers(self, gateways: int) -> None:
        """Share the retry budget among this many gateways (0: unknown), and check the queues."""
        rate, burst = allowed(gateways)
        if (rate, burst) != (self._retry_budget.rate, self._retry_budget.burst):
            self._retry_budget = self._refill_retries().resized(rate, burst, self._now())
        self.wake()

    def may_retry(self, *, is_free: bool = False) -> bool:
        """Spend one retry from the budget, for a request that a live worker rejected (R8)."""
        self._retry_budget, wait = self._refill_retries().take(0.0 if is_free else 1.0, self._now())
        self._counters["retries" if not wait else "retries_refused"] += 1
        return not wait

    def refused_by(self, launch: str) -> None:
        """Count a slot of the launch as taken for a while, so that waiting requests are not all rejected in turn."""

        def free_again() -> None:
            self._table.add_foreign(launch, -1)
            self.wake()

        self._table.add_foreign(launch, 1)
        asyncio.get_running_loop().call_later(REFUSAL_HOLD, free_again)

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": sum(queue.queued for queue in (*self._queues.values(), *self.awaiting_launch.values())),
            "waiting_tokens": sum(queue.tokens for queue in self._queues.values()),
            "waiting_for_slot": len(self.slot_queue),
            "retries_left": round(self._refill_retries().held(self._now()), 2),
        }

    def queued_by_model(self) -> dict[str, int]:
        """Count the requests that wait for admission or for a slot."""
        counts = defaultdict(int, self.slot_queue.queued_by_model())
        for key, queue in self._queues.items():
            counts[key.model] += queue.queued
        return {model: count for model, count in counts.items() if count}

    def count_requests(self, model: str) -> int:
        """Count the streams of all gateways that run on the model's groups, or wait for them."""
        cluster = self._table.cluster_load
        serving = self._table.candidates().serving(model)
        endpoints = () if isinstance(serving, NoRoute) else serving
        running = sum(
            cluster.load.get(endpoint.launch, 0) for endpoint in endpoints if endpoint.role is not Role.PREFILL
        )
        return running + self.queued_by_model().get(model, 0) + cluster.peer_load.queued.get(model, 0)

    def count_refusal(self, model: str) -> None:
        """Count a request that more groups would have served."""
        self._refusals.add(model, self._now())

    def refused_per_s(self) -> dict[str, float]:
        return {model: round(count / REFUSAL_WINDOW, 2) for model, count in self._refusals.totals(self._now()).items()}

    def _refill_retries(self) -> TokenBucket:
        if earned := self._earned_retries:
            self._retry_budget = self._retry_budget.give(earned, self._now())
            self._earned_retries = 0.0
        return self._retry_budget

    async def _wait(self, key: QueueKey, waiter: Waiter, seconds: float) -> None:
        self._counters["queued"] += 1
        self._queues.setdefault(key, FairQueue()).join(waiter)
        loop = asyncio.get_running_loop()
        future = self._futures[waiter] = loop.create_future()
        try:
            async with asyncio.timeout(seconds):
                await future
        except TimeoutError:
            if not future.done() or future.cancelled():
                self.count_refusal(key.model)
                raise self._refuse(
                    QueueRejection(f"every ready group was full for {seconds:g} s; {RAISE_QUEUE}", 1)
                ) from None
        finally:
            del self._futures[waiter]
            if future.cancelled():
                if (queue := self._queues.get(key)) is not None:
                    queue.leave(waiter)
            elif future.result() is None:
                self._entering[key.model] -= waiter.count
            # by then the slot is in use, or free again if the client disconnected
            loop.call_soon(self.wake)
        if (rejection := future.result()) is not None:
            raise self._refuse(rejection)

    def _find_endpoints(self, key: QueueKey) -> list[Endpoint] | NoRoute:
        model, pin, adapter, unfit = key
        return self._table.candidates().serving(model, adapter, pin, unfit)

    def _split_by_variant(self, endpoints: list[Endpoint]) -> Iterable[list[Endpoint]]:
        """Split endpoints by variant: all choices of one request need capacity in the same one."""
        return by_variant(endpoints).values() if self._table.candidates().mixed else (endpoints,)

    def has_room(self, key: QueueKey, variant: Variant, priority: Priority, count: int) -> bool:
        """Return whether the variant could take `count` choices now, regardless of who is waiting."""
        serving = self._find_endpoints(key)
        endpoints = (
            [] if isinstance(serving, NoRoute) else [endpoint for endpoint in serving if endpoint.variant == variant]
        )
        return self._count_free(endpoints, priority, count) >= count

    def _count_free(self, endpoints: list[Endpoint], priority: Priority, enough: int) -> int:
        cluster = self._table.cluster_load
        return count_free(endpoints, cluster.load, priority, self.bounds, cluster.own_load, enough)

    def _fits(self, key: QueueKey, endpoints: list[Endpoint], tenant: Tenant, count: int) -> bool:
        """Check whether the pool has room for `count` streams after those that would start first."""
        ahead = self.slot_queue.ahead(key, tenant)
        peers = self._table.cluster_load.peer_load
        # gateways take turns, so no peer has more streams ahead of this one than we have
        ahead_at_peers = min(peers.queued.get(key.model, 0), ahead * max(0, peers.gateways - 1))
        needed = count + ahead + ahead_at_peers
        priority = _PRIORITIES[tenant.priority]
        room = [self._count_free(members, priority, needed) for members in self._split_by_variant(endpoints)]
        return max(room) >= count and sum(room) >= needed

    def _measure_saturation(self, model: str, endpoints: list[Endpoint]) -> Saturation:
        decoders = [endpoint for endpoint in endpoints if endpoint.role is not Role.PREFILL]
        mean = self._table.mean_streams[model]
        return Saturation(
            queued=sum(queue.queued for queue in self._queues.values()),
            tokens=sum(queue.tokens for queue in self._queues.values()),
            groups=len(decoders),
            running=sum(self._table.load.get(endpoint.launch, 0) for endpoint in decoders),
            life=mean.seconds if mean.samples else 0.0,
        )

    def _count_admitted(self, count: int) -> None:
        self._counters["admitted"] += count
        self._earned_retries += count * OF_ADMITTED

    def _refuse(self, rejection: QueueRejection) -> ClientError:
        self._counters["refused"] += 1
        return ClientError(ErrorType.OVERLOADED, rejection.why, retry_after=rejection.after)
