"""A queue that is strict between priorities, and shares by weighted tokens between the API keys of one priority.

Each key has a counter of the tokens that it was served, and the key with the lowest goes next. A key that starts to
wait is lifted to the counter of the last one served, so idle time earns no credit, but never above the keys that wait
for the same workers: the last one may have been served elsewhere.
"""

import heapq
import math
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Hashable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from infctl.domain.routing.tenant import Tenant


class Backlog(NamedTuple):
    """A tenant's waiting `tokens`, divided by its weight. Unlike the counters, it can be compared between queues."""

    priority: int
    tokens: float


@dataclass(eq=False, slots=True)
class Waiter:
    """`count` streams with `tokens` prompt tokens, expected to use `cost` tokens in all.

    Waiters with the same `destination` wait for the same workers.
    """

    tenant: Tenant
    count: int = 1
    tokens: int = 0
    cost: int = 1
    arrived_at: float = 0.0
    destination: Hashable = None


@dataclass(slots=True)
class _Line:
    """One tenant's waiters for one destination, oldest first. The last one served had arrived at `served_arrival`."""

    tenant: Tenant
    destination: Hashable
    waiters: list[Waiter] = field(default_factory=list)
    streams: int = 0
    cost: int = 0
    served_arrival: float = math.inf


class FairQueue:
    """`queued` counts waiters, and `tokens` their prompt tokens. Drop an empty queue, which forgets all debts."""

    def __init__(self) -> None:
        self.queued = 0
        self.tokens = 0
        self._lines: dict[tuple[Tenant, Hashable], _Line] = {}
        self._waiting: Counter[Tenant] = Counter()
        self._served: dict[Tenant, float] = {}
        self._last_served: dict[int, float] = {}  # by priority

    def join(self, waiter: Waiter) -> None:
        self._served[waiter.tenant] = self._counter(waiter.tenant, lambda other: other == waiter.destination)
        key = waiter.tenant, waiter.destination
        line = self._lines.setdefault(key, _Line(*key))
        insort(line.waiters, waiter, key=attrgetter("arrived_at"))
        self._count(line, waiter, 1)

    def leave(self, waiter: Waiter) -> bool:
        """Remove the waiter; return False if it was not queued."""
        key = waiter.tenant, waiter.destination
        line = self._lines.get(key)
        if line is None or waiter not in line.waiters:
            return False
        line.waiters.remove(waiter)
        self._count(line, waiter, -1)
        if not line.waiters:
            del self._lines[key]
        return True

    def serve(self, waiter: Waiter, tokens: int) -> None:
        """Remove the waiter, and charge its tenant."""
        if line := self._lines.get((waiter.tenant, waiter.destination)):
            line.served_arrival = waiter.arrived_at
        self.leave(waiter)
        self._last_served[waiter.tenant.priority] = self._served[waiter.tenant]
        self.charge(waiter.tenant, tokens)

    def charge(self, tenant: Tenant, tokens: int) -> None:
        """Add to what a tenant was served; `tokens` is negative to correct an estimate."""
        self._served[tenant] += tokens / tenant.weight

    def head(self, blocked: Container[Hashable] = ()) -> Waiter | None:
        """Return the next waiter whose destination is not `blocked`."""

        def order(line: _Line) -> tuple[float, ...]:
            tenant = line.tenant
            return tenant.priority, self._served[tenant], self._waiting[tenant], line.waiters[0].arrived_at

        lines = [line for line in self._lines.values() if line.destination not in blocked]
        return min(lines, key=order).waiters[0] if lines else None

    def pass_over(self, head: Waiter, until: float) -> Waiter:
        """Return the first waiter in the line of `head` that did not arrive before `until`, or else `head`.

        Those that arrived with the last one served go first: they are the other choices of its request.
        """
        line = self._lines[head.tenant, head.destination]

        def find_first(since: float) -> Waiter:
            index = bisect_left(line.waiters, since, key=attrgetter("arrived_at"))
            return line.waiters[index] if index < len(line.waiters) else head

        other_choice = find_first(line.served_arrival)
        return other_choice if other_choice.arrived_at == line.served_arrival else find_first(until)

    def ahead(self, tenant: Tenant, competes: Callable[[Hashable], bool] = lambda destination: True) -> int:
        """Estimate the streams that would start before a new one of the tenant, at the destinations that compete."""
        streams: Counter[Tenant] = Counter()
        costs: Counter[Tenant] = Counter()
        for line in self._lines.values():
            if line.tenant.priority <= tenant.priority and competes(line.destination):
                streams[line.tenant] += line.streams
                costs[line.tenant] += line.cost
        own_turn = self._counter(tenant, competes) + costs[tenant] / tenant.weight
        total = 0
        for other, count in streams.items():
            if other == tenant or other.priority < tenant.priority:
                total += count
                continue
            tokens_before = (own_turn - self._served[other]) * other.weight
            wins_tie = tokens_before == 0 and count <= streams[tenant] + 1
            total += min(count, max(wins_tie, math.ceil(count * tokens_before / costs[other])))
        return total

    def backlog_with(self, waiter: Waiter) -> Backlog:
        """Return the backlog that the waiter's tenant would have if it joined."""
        cost = waiter.cost + sum(line.cost for line in self._lines.values() if line.tenant == waiter.tenant)
        return Backlog(waiter.tenant.priority, cost / waiter.tenant.weight)

    def list_beyond(self, limit: Backlog) -> list[Iterator[tuple[Backlog, Waiter]]]:
        """Return each tenant's waiters beyond this backlog, newest first, with the backlog up to each."""
        by_tenant: dict[Tenant, list[_Line]] = defaultdict(list)
        for line in self._lines.values():
            by_tenant[line.tenant].append(line)

        def walk_back(tenant: Tenant, lines: list[_Line]) -> Iterator[tuple[Backlog, Waiter]]:
            cost = sum(line.cost for line in lines)
            newest_first = [reversed(line.waiters) for line in lines]
            for waiter in heapq.merge(*newest_first, key=attrgetter("arrived_at"), reverse=True):
                backlog = Backlog(tenant.priority, cost / tenant.weight)
                if backlog <= limit:
                    return
                yield backlog, waiter
                cost -= waiter.cost

        return [walk_back(tenant, lines) for tenant, lines in by_tenant.items()]

    def _counter(self, tenant: Tenant, competes: Callable[[Hashable], bool]) -> float:
        if self._waiting[tenant]:
            return self._served[tenant]
        floor = self._last_served.get(tenant.priority, 0.0)
        for other, destination in self._lines:
            if other.priority == tenant.priority and self._served[other] < floor and competes(destination):
                floor = self._served[other]
        return max(self._served.get(tenant, 0.0), floor)

    def _count(self, line: _Line, waiter: Waiter, sign: int) -> None:
        self.queued += sign
        self.tokens += sign * waiter.tokens
        self._waiting[waiter.tenant] += sign
        line.streams += sign * waiter.count
        line.cost += sign * waiter.cost
