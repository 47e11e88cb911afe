"""Admission control: priorities, reserved capacity and a bounded wait queue.

Invariants: the head of the queue never waits while there is capacity for it; the queue is ordered by priority, then
fairly between keys; a request that would wait too long is rejected at once, with a retry time; the queue never exceeds
its limits on requests and prompt tokens.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter
from infctl.domain.routing.queues.peer_load import share
from infctl.domain.routing.queues.shedding import Excess

MAX_RETRY_AFTER_SECONDS = 60  # seconds: the longest Retry-After, since the load may be gone by then


class Priority(StrEnum):
    """The order in which requests are served under overload."""

    INTERACTIVE = "interactive"
    STANDARD = "standard"
    BATCH = "batch"


RAISE_QUEUE = "raise maxQueued (--max-queued-requests) or add replicas"
RANK = {priority: rank for rank, priority in enumerate(Priority)}
REPLAY_RANK = -1
BYTES_PER_WAITING_TOKEN = 16  # 4 each in the body, its parsed text and the ids, and as much again for long words
MEDIA_COPIES = 2  # in the body and in the request for the engine
ASSUMED_OUTPUT_TOKENS = 1024  # most answers are far shorter than their limit


class QueueKey(NamedTuple):
    """Identifies a queue. `pin` is the group that the client is tied to; `adapter` is one that only some groups have.

    `unfit` launches cannot take the request: their context is too short, or their variant rejected it.
    """

    model: str
    pin: str = ""
    adapter: str = ""
    unfit: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class AdmissionLimits:
    """The admission limits of one gateway.

    `queued` and `queued_tokens` limit waiting requests and their prompt tokens; the `group_` limits apply per eligible
    group. `wait` is in seconds. New requests leave the share `for_recovery` of each group free, and non-interactive
    ones also `for_interactive`. `waiting_bytes` limits the prompts that wait for a slot; with 0, free memory does.
    """

    streams: int = 16384
    queued: int = 4096
    queued_tokens: int = 16_000_000
    group_queued: int = 256
    group_queued_tokens: int = 1_000_000
    wait: float = 5.0
    for_interactive: float = 0.05
    for_recovery: float = 0.05
    waiting_bytes: int = 0


def count_free(
    endpoints: Iterable[Endpoint],
    load: Mapping[str, int],
    priority: Priority,
    bounds: AdmissionLimits,
    own_load: Mapping[str, int] | None = None,
    enough: float = math.inf,
) -> int:
    """Count the new requests of this priority that the endpoints have room for; may stop early at `enough`.

    `load` counts requests by launch, and `own_load` those of this gateway, which may always fill its own share of a
    group. A request on a pair takes a place in both workers, of one template.
    """
    unified_room = 0
    pair_room: dict[str, list[int]] = {}
    for endpoint in endpoints:
        room = _capacity_for(priority, endpoint.capacity, bounds) - load.get(endpoint.launch, 0)
        if own_load is not None:
            room = max(
                room,
                _capacity_for(priority, share(endpoint.capacity, endpoint.gateways), bounds)
                - own_load.get(endpoint.launch, 0),
            )
        if room <= 0:
            continue
        if endpoint.role is Role.UNIFIED:
            unified_room += room
            if unified_room >= enough:
                break
        else:
            pair_room.setdefault(endpoint.template_hash, [0, 0])[endpoint.role is Role.DECODE] += room
    return unified_room + sum(map(min, pair_room.values()))


def _capacity_for(priority: Priority, capacity: int, bounds: AdmissionLimits) -> int:
    """Return a group's capacity minus the reserves, which round down to zero in a small group."""
    reserved = math.floor(capacity * bounds.for_recovery)
    if priority is not Priority.INTERACTIVE:
        reserved += math.floor(capacity * bounds.for_interactive)
    return capacity - reserved


def expected_cost(prompt_tokens: int, max_new: int) -> int:
    """Return the tokens that a key is charged for a stream until its real length is known."""
    return max(1, prompt_tokens + min(max_new, ASSUMED_OUTPUT_TOKENS))


def weigh_prompt(prompt_tokens: int, media_bytes: int) -> int:
    """Return how many tokens of text take as much memory as a waiting prompt."""
    return prompt_tokens + media_bytes * MEDIA_COPIES // BYTES_PER_WAITING_TOKEN


@dataclass(frozen=True, slots=True)
class QueueRejection:
    """`after` is the Retry-After time in whole seconds. With an `excess`, a shorter queue would take the request."""

    why: str
    after: int
    excess: Excess | None = None


@dataclass(frozen=True, slots=True)
class Saturation:
    """The load that a request meets when it cannot start at once.

    `queued` and `tokens` wait at this gateway for any group. The `groups` eligible groups run `running` streams, which
    last `life` seconds on average (0.0: unknown).
    """

    queued: int
    tokens: int
    groups: int
    running: int
    life: float


def may_wait(queue: FairQueue, waiter: Waiter, busy: Saturation, bounds: AdmissionLimits) -> QueueRejection | None:
    """Return why the request may not join the queue, or None if it may."""
    expected_wait = (queue.ahead(waiter.tenant) + waiter.count) * busy.life / max(1, busy.running)
    retry_after = max(1, min(MAX_RETRY_AFTER_SECONDS, math.ceil(expected_wait - bounds.wait)))
    if expected_wait > bounds.wait:
        return QueueRejection(
            f"every ready group is full, and the expected wait exceeds {bounds.wait:g} s; {RAISE_QUEUE}", retry_after
        )
    max_tokens = min(bounds.group_queued_tokens * busy.groups, bounds.queued_tokens - busy.tokens + queue.tokens)
    max_requests = min(bounds.group_queued * busy.groups, bounds.queued - busy.queued + queue.queued)
    excess = Excess(requests=queue.queued + 1 - max_requests, tokens=queue.tokens + waiter.tokens - max_tokens)
    if excess.fits:
        return None
    queued = "too many prompt tokens" if excess.tokens > 0 else f"{queue.queued} requests"
    return QueueRejection(
        f"every ready group is full, and {queued} are already queued; {RAISE_QUEUE}", retry_after, excess
    )
