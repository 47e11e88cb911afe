"""Chooses the requests that give up their place to a newcomer. Every full queue uses this rule.

Invariants: a request is shed with all its choices, only if none of them has started, and only if the newcomer then
fits. The lowest class goes first, and within it the newest request of the key with the most waiting tokens.
"""

import heapq
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple

from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter


class Excess(NamedTuple):
    """How far beyond its limits a newcomer would take a queue. A negative number is room to spare."""

    requests: int = 0
    streams: int = 0
    tokens: int = 0

    @property
    def fits(self) -> bool:
        return max(self) <= 0

    def add(self, request: Sequence[Waiter], sign: int) -> Excess:
        return Excess(
            self.requests + sign,
            self.streams + sign * sum(waiter.count for waiter in request),
            self.tokens + sign * sum(waiter.tokens for waiter in request),
        )


def choose_to_shed(
    newcomer: Waiter,
    excess: Excess,
    queue: FairQueue,
    other_queues: Iterable[FairQueue] = (),
    unstarted_request: Callable[[Waiter], Sequence[Waiter]] = lambda waiter: (waiter,),
) -> list[Waiter] | None:
    """Return the waiters that must leave for the newcomer to join `queue`, or None if it is to be refused.

    `other_queues` share the limit. `unstarted_request` returns all waiters of a waiter's request, or none once it has
    started.
    """
    if excess.fits:
        return []
    backlog = queue.backlog_with(newcomer)
    by_tenant = [waiters for source in (queue, *other_queues) for waiters in source.list_beyond(backlog)]
    requests = []
    chosen: set[Waiter] = set()
    for _, waiter in heapq.merge(*by_tenant, key=itemgetter(0), reverse=True):
        if waiter in chosen or not (request := unstarted_request(waiter)):
            continue
        requests.append(request)
        chosen.update(request)
        excess = excess.add(request, -1)
        if excess.fits:
            return _list_needed(requests, excess)
    return None


def _list_needed(requests: Sequence[Sequence[Waiter]], excess: Excess) -> list[Waiter]:
    """Return those of the chosen requests that must really go.

    A large request may free so much that smaller ones, which were chosen before it, can stay.
    """
    needed: list[Waiter] = []
    for request in reversed(requests):
        if (if_kept := excess.add(request, 1)).fits:
            excess = if_kept
        else:
            needed += request
    return needed
