"""Admission control: a new request starts at once, waits in a queue, or is rejected at once.

An admitted request finds capacity if it dispatches without yielding. A client that disconnects or times out frees its
slot. The rules are in `domain.routing.admission`; this module adds the futures and the clock.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from infctl.domain.model import Endpoint, Role, Variant
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.admission import (
    AdmissionLimits,
    Priority,
    QueueRejection,
    Saturation,
    Waiter,
    WaitQueue,
    free,
    lasted,
    may_wait,
)
from infctl.domain.routing.pairs import by_variant
from infctl.domain.routing.retry_budget import OF_ADMITTED, allowed
from infctl.domain.routing.selection import NoRoute, why_not
from infctl.domain.routing.token_bucket import TokenBucket
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.watcher import RoutingWatcher

REFUSAL_WINDOW = 6.0  # seconds; longer than the controller takes between two looks
REFUSAL_HOLD = 1.0  # seconds; see `refused_by`


class QueueKey(NamedTuple):
    """Identifies a queue. `pin` is the group that the client is tied to; `adapter` is one that only some groups have.

    `unfit` launches cannot take the request: their context is too short, or their variant rejected it.
    """

    model: str
    pin: str = ""
    adapter: str = ""
    unfit: frozenset[str] = frozenset()


class Admission:
    """`streams()` returns the number of streams running on this gateway."""

    def __init__(
        self,
        table: RoutingWatcher,
        bounds: AdmissionLimits,
        counters: dict[str, int],
        streams: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        self.bounds = bounds
        self._table = table
        self._counters = counters
        self._streams = streams
        self._now = now
        self._queues: dict[QueueKey, WaitQueue] = {}
        self._futures: dict[Waiter, asyncio.Future[None]] = {}
        self._entering: dict[str, int] = defaultdict(int)
        self._durations: dict[str, float] = {}
        self._refusals = RecentCounts(REFUSAL_WINDOW)  # by model
        self._retries = TokenBucket.full(*allowed(0), now())
        self._earned = 0.0  # retries not yet added to the bucket

    async def enter(self, key: QueueKey, priority: Priority, count: int, tokens: int, timeout: float) -> None:
        """Wait until `count` streams with `tokens` prompt tokens may start. Dispatch them without yielding.

        Raises ClientError if the model is not served, or no capacity is expected in time.
        """
        if self._streams() + count > self.bounds.streams:
            raise self._refuse(QueueRejection(f"this gateway is at its limit of {self.bounds.streams} streams", 1))
        found, queue = self._able(key), self._queues.get(key)
        if isinstance(found, NoRoute):
            raise ClientError(*why_not(found, key.model, known=self._table.serves(key.model)))
        if (
            not (queue is not None and queue.ahead(priority))
            and self._capacity(key.model, found, priority, count) >= count
        ):
            self._count_admitted(count)
            return
        waiter = Waiter(priority, count, tokens)
        if count > max(free(some, {}, priority, self.bounds) for some in self._variants(found)):
            raise self._refuse(
                QueueRejection(f"{count} choices exceed what the groups of {key.model} can run at once", 1)
            )
        busy = self._busy(key.model, found, priority)
        if (refused := may_wait(queue or WaitQueue(), waiter, busy, self.bounds)) is not None:
            self.count_refusal(key.model)
            raise self._refuse(refused)
        await self._wait(key, waiter, min(timeout, self.bounds.wait))
        self._count_admitted(count)

    def wake(self) -> None:
        """Admit queued requests in order, while there is capacity."""
        for key, queue in list(self._queues.items()):
            found = self._able(key)
            while not isinstance(found, NoRoute) and (first := queue.head()) is not None:
                future = self._futures[first]
                if not future.done():  # otherwise its client disconnected in this loop iteration
                    if self._capacity(key.model, found, first.priority, first.count) < first.count:
                        break  # no overtaking, or a request with many choices would starve
                    self._entering[key.model] += first.count
                    future.set_result(None)
                queue.leave(first)
            if not queue.queued:
                del self._queues[key]

    def ended(self, model: str, seconds: float) -> None:
        """Record the duration of a completed stream."""
        self._durations[model] = lasted(self._durations.get(model, 0.0), seconds)

    def update_peers(self, gateways: int) -> None:
        """Share the retry budget among this many gateways (0: unknown), and check the queues."""
        rate, burst = allowed(gateways)
        if (rate, burst) != (self._retries.rate, self._retries.burst):
            self._retries = self._left().resized(rate, burst, self._now())
        self.wake()

    def may_retry(self) -> bool:
        """Spend one retry from the budget, for a request that a live worker rejected (R8)."""
        self._retries, wait = self._left().take(1.0, self._now())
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
            "waiting": sum(queue.queued for queue in self._queues.values()),
            "waiting_tokens": sum(queue.tokens for queue in self._queues.values()),
            "retries_left": round(self._left().held(self._now()), 2),
        }

    def queued_by_model(self) -> dict[str, int]:
        found: dict[str, int] = defaultdict(int)
        for key, queue in self._queues.items():
            found[key.model] += queue.queued
        return {model: count for model, count in found.items() if count}

    def count_refusal(self, model: str) -> None:
        """Count a request that more groups would have served."""
        self._refusals.add(model, self._now())

    def refused_per_s(self) -> dict[str, float]:
        return {model: round(count / REFUSAL_WINDOW, 2) for model, count in self._refusals.totals(self._now()).items()}

    def _left(self) -> TokenBucket:
        if earned := self._earned:
            self._retries, self._earned = self._retries.give(earned, self._now()), 0.0
        return self._retries

    async def _wait(self, key: QueueKey, waiter: Waiter, seconds: float) -> None:
        self._counters["queued"] += 1
        self._queues.setdefault(key, WaitQueue()).join(waiter)
        loop = asyncio.get_running_loop()
        future = self._futures[waiter] = loop.create_future()
        try:
            async with asyncio.timeout(seconds):
                await future
        except TimeoutError:
            if not future.done() or future.cancelled():
                self.count_refusal(key.model)
                raise self._refuse(QueueRejection(f"every ready group was full for {seconds:g} s", 1)) from None
        finally:
            del self._futures[waiter]
            if future.cancelled():
                if (queue := self._queues.get(key)) is not None:
                    queue.leave(waiter)
            else:
                self._entering[key.model] -= waiter.count
            # by then the slot is in use, or free again if the client disconnected
            loop.call_soon(self.wake)

    def _able(self, key: QueueKey) -> list[Endpoint] | NoRoute:
        model, pin, adapter, unfit = key
        return self._table.candidates().serving(model, adapter, pin, unfit)

    def _variants(self, endpoints: list[Endpoint]) -> Iterable[list[Endpoint]]:
        """Split endpoints by variant: all choices of one request need capacity in the same one."""
        return by_variant(endpoints).values() if self._table.candidates().mixed else (endpoints,)

    def has_room(self, key: QueueKey, variant: Variant, priority: Priority, count: int) -> bool:
        """Return whether the variant could take `count` choices now, regardless of who is waiting."""
        found = self._able(key)
        able = [] if isinstance(found, NoRoute) else [e for e in found if e.variant == variant]
        return self._free(able, priority, count, count) >= count

    def _free(self, endpoints: list[Endpoint], priority: Priority, count: int, enough: int) -> int:
        table = self._table
        return free(
            endpoints,
            table.cluster_load.load,
            priority,
            self.bounds,
            table.silent,
            count,
            table.cluster_load.mine,
            enough,
        )

    def _capacity(self, model: str, endpoints: list[Endpoint], priority: Priority, count: int) -> int:
        """Return the free slots; counting may stop at `count`."""
        entering = self._entering.get(model, 0)
        return max(self._free(some, priority, count, count + entering) for some in self._variants(endpoints)) - entering

    def _busy(self, model: str, endpoints: list[Endpoint], priority: Priority) -> Saturation:
        decoders = [e for e in endpoints if e.role is not Role.PREFILL]
        return Saturation(
            queued=sum(queue.queued for queue in self._queues.values()),
            tokens=sum(queue.tokens for queue in self._queues.values()),
            groups=len(decoders),
            running=sum(self._table.load.get(e.launch, 0) for e in decoders),
            life=self._durations.get(model, 0.0),
            room=free(
                endpoints, self._table.cluster_load.load, priority, self.bounds, ours=self._table.cluster_load.mine
            ),
        )

    def _count_admitted(self, count: int) -> None:
        self._counters["admitted"] += count
        self._earned += count * OF_ADMITTED

    def _refuse(self, refused: QueueRejection) -> ClientError:
        self._counters["refused"] += 1
        return ClientError(ErrorType.OVERLOADED, refused.why, retry_after=refused.after)
