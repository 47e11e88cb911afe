"""Admission control: priorities, reserved capacity and a bounded wait queue.

Invariants: the head of the queue never waits while there is capacity for it; the queue is ordered by priority, then by
arrival; a request that would wait too long is rejected at once, with a retry time; the queue never exceeds its limits
on requests and prompt tokens.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.peer_load import share

LATEST = 60  # seconds: the longest Retry-After, since the load may be gone by then


class Priority(StrEnum):
    """The order in which requests are served under overload."""

    INTERACTIVE = "interactive"
    STANDARD = "standard"
    BATCH = "batch"


NOBODY: Mapping[str, int] = {}
RANK = {priority: rank for rank, priority in enumerate(Priority)}


@dataclass(frozen=True, slots=True)
class AdmissionLimits:
    """The admission limits of one gateway.

    `queued` and `queued_tokens` limit waiting requests and their prompt tokens; the `group_` limits apply per eligible
    group. `wait` is in seconds. New requests leave the share `for_recovery` of each group free, and non-interactive
    ones also `for_interactive`.
    """

    streams: int = 16384
    queued: int = 4096
    queued_tokens: int = 16_000_000
    group_queued: int = 256
    group_queued_tokens: int = 1_000_000
    wait: float = 5.0
    for_interactive: float = 0.05
    for_recovery: float = 0.05


def free(
    endpoints: Iterable[Endpoint],
    load: Mapping[str, int],
    priority: Priority,
    bounds: AdmissionLimits,
    silent: Mapping[str, int] | None = None,
    count: int = 1,
    ours: Mapping[str, int] | None = None,
    enough: float = math.inf,
) -> int:
    """Count the new requests of this priority that the endpoints can take now; may stop early at `enough`.

    `load` counts running requests by launch, `silent` those without a first token, and `ours` those of this gateway,
    which may always fill its own share of a group. An engine queues a whole burst before it starts any of it and
    rejects what overflows its queue, even with free slots. A request with `count` > 1 may exceed the queue limit of an
    engine that has no silent request. A request on a pair takes a slot in both workers, of one template.
    """
    whole = 0
    halves: dict[str, list[int]] = {}
    for e in endpoints:
        left = _open_to(priority, e.capacity, bounds) - load.get(e.launch, 0)
        if ours is not None:
            left = max(left, _open_to(priority, share(e.capacity, e.gateways), bounds) - ours.get(e.launch, 0))
        if silent is not None and ((quiet := silent.get(e.launch, 0)) or count == 1):
            left = min(left, e.queue - quiet)
        if left <= 0:
            continue
        if e.role is Role.UNIFIED:
            whole += left
            if whole >= enough:
                break
        else:
            halves.setdefault(e.template_hash, [0, 0])[e.role is Role.DECODE] += left
    return whole + sum(map(min, halves.values()))


def _open_to(priority: Priority, capacity: int, bounds: AdmissionLimits) -> int:
    """Return a group's capacity minus the reserves, which round down to zero in a small group."""
    kept = math.floor(capacity * bounds.for_recovery)
    if priority is not Priority.INTERACTIVE:
        kept += math.floor(capacity * bounds.for_interactive)
    return capacity - kept


def lasted(mean: float, seconds: float) -> float:
    """Update the mean stream duration with one finished stream; a mean of 0.0 means no sample yet."""
    return mean + (seconds - mean) * 0.1 if mean else seconds


@dataclass(eq=False, slots=True)
class Waiter:
    """A queued client request: `count` streams with `tokens` prompt tokens in total."""

    priority: Priority
    count: int
    tokens: int


class WaitQueue:
    """The requests that wait for the same groups."""

    def __init__(self) -> None:
        self.queued = 0
        self.tokens = 0
        self._classes: dict[Priority, deque[Waiter]] = {priority: deque() for priority in Priority}
        self._streams = dict.fromkeys(Priority, 0)

    def ahead(self, priority: Priority) -> int:
        """Count the streams that would start before a new one of this priority."""
        return sum(count for other, count in self._streams.items() if RANK[other] <= RANK[priority])

    def join(self, waiter: Waiter) -> None:
        self._classes[waiter.priority].append(waiter)
        self._count(waiter, 1)

    def leave(self, waiter: Waiter) -> bool:
        """Remove the waiter; return False if it was no longer queued."""
        line = self._classes[waiter.priority]
        if waiter not in line:
            return False
        line.remove(waiter)
        self._count(waiter, -1)
        return True

    def head(self) -> Waiter | None:
        """Return the oldest waiter of the highest priority."""
        return next((line[0] for line in self._classes.values() if line), None)

    def _count(self, waiter: Waiter, sign: int) -> None:
        self.queued += sign
        self.tokens += sign * waiter.tokens
        self._streams[waiter.priority] += sign * waiter.count


@dataclass(frozen=True, slots=True)
class QueueRejection:
    """`after` is the Retry-After time in whole seconds."""

    why: str
    after: int


@dataclass(frozen=True, slots=True)
class Saturation:
    """The load that a request meets when it cannot start at once.

    `queued` and `tokens` wait at this gateway for any group. The `groups` eligible groups run `running` streams, which
    last `life` seconds on average (0.0: unknown). `room` counts slots that open once the engines start their queues.
    """

    queued: int
    tokens: int
    groups: int
    running: int
    life: float
    room: int = 0


def may_wait(line: WaitQueue, waiter: Waiter, busy: Saturation, bounds: AdmissionLimits) -> QueueRejection | None:
    """Return why the request may not join the queue, or None if it may."""
    turn = max(0, line.ahead(waiter.priority) + waiter.count - busy.room) * busy.life / max(1, busy.running)
    after = max(1, min(LATEST, math.ceil(turn - bounds.wait)))
    if busy.queued >= bounds.queued or line.queued >= bounds.group_queued * busy.groups:
        return QueueRejection(f"every ready group is full, and {line.queued} requests are already queued", after)
    over_all = busy.tokens + waiter.tokens > bounds.queued_tokens
    if over_all or line.tokens + waiter.tokens > bounds.group_queued_tokens * busy.groups:
        return QueueRejection("every ready group is full, and too many prompt tokens are already queued", after)
    if turn > bounds.wait:
        return QueueRejection(f"every ready group is full, and the expected wait exceeds {bounds.wait:g} s", after)
    return None
