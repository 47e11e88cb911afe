"""Holds admitted streams until a worker can start them, so that they can still be ordered and sent anywhere (ADR 19).

Invariants: replays go first, then the classes, and within a class keys share by tokens. A stream that cannot use a free
slot holds up only those that wait for the same workers. Admission bounds the queue, and a stream's deadline its wait.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from infctl.domain.model import Endpoint, Role
from infctl.domain.request import events as ev
from infctl.domain.request.phases import Phase
from infctl.domain.request.replay import context_needed
from infctl.domain.routing.queues.admission import REPLAY_RANK, QueueKey, expected_cost, weigh_prompt
from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter
from infctl.domain.routing.queues.shedding import Excess, choose_to_shed
from infctl.domain.routing.selection import IsBusy, NoRoute
from infctl.domain.routing.tenant import Tenant
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.queues.slots import Slots
from infctl_daemon.gateway.streams.request_registry import RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream

ANNOUNCE_INTERVAL = 1.0  # each announcement is a write to etcd


class Preference(NamedTuple):
    """Busy `launches` for which a stream would rather wait than take a free slot, up to `seconds` if given."""

    launches: frozenset[str]
    seconds: float | None


class Line(Enum):
    """What a stream waits for. Each has its own line, so that long prompts do not hold up the short ones."""

    SLOT = auto()
    PREFILL = auto()  # a worker that has time for its slices
    TURN = auto()  # room in a cache (ADR 36)
    DUE = auto()  # as PREFILL, after the longest wait for room


class _Destination(NamedTuple):
    key: QueueKey
    priority: int
    wants_long_context: bool
    preferred: frozenset[str] = frozenset()
    has_timer: bool = False  # that ends the preference, so that it may outlast a stall
    line: Line = Line.SLOT


@dataclass(slots=True)
class _Entry:
    """A live stream. It was `charged` tokens in advance, when it left the queue `charged_in`."""

    tenant: Tenant
    waiter: Waiter | None = None
    charged_in: FairQueue | None = None
    charged: int = 0
    preference_timer: asyncio.TimerHandle | None = None


class SlotQueue:
    """`preferring` counts, by launch, the streams that wait for it in particular."""

    def __init__(self, table: RoutingWatcher, slots: Slots, requests: RequestRegistry) -> None:
        self._requests = requests
        self.slots = slots
        self.preferring: Counter[str] = Counter()
        self.on_shorter: Callable[[], None] = lambda: None
        self.limit_wait: Callable[[Stream], float] = lambda oldest: math.inf
        self._table = table
        self._queues: dict[str, FairQueue] = {}  # by model
        self._entries: dict[Stream, _Entry] = {}
        self._waiting: dict[Waiter, tuple[Stream, _Destination]] = {}
        self._offered: Stream | None = None
        self._is_wake_scheduled = False
        self._are_turns_offered = False
        self._announced_at = -ANNOUNCE_INTERVAL

    def __len__(self) -> int:
        return len(self._waiting)

    def queued_by_model(self) -> dict[str, int]:
        return {model: queue.queued for model, queue in self._queues.items()}

    def count_tokens(self) -> int:
        return sum(queue.tokens for queue in self._queues.values())

    def has(self, stream: Stream) -> bool:
        return stream in self._entries and self._entries[stream].waiter is not None

    def line_of(self, stream: Stream) -> Line | None:
        waiter = self._entries[stream].waiter if stream in self._entries else None
        return None if waiter is None else self._waiting[waiter][1].line

    def ahead(self, key: QueueKey, tenant: Tenant) -> int:
        """Count the streams that wait for the same groups, and would start before a new one of the tenant."""
        if (queue := self._queues.get(key.model)) is None:
            return 0

        def competes(other: Hashable) -> bool:
            if not isinstance(other, _Destination):
                return False
            return (other.key.pin, other.key.adapter) == (key.pin, key.adapter)

        return queue.ahead(tenant, competes)

    def choose_to_shed(self, model: str, newcomer: Waiter, excess: Excess) -> list[Waiter] | None:
        """Return the waiters, of any model, that make room for the newcomer; None if too few can."""
        queue = self._queues.get(model, FairQueue())
        others = [other for other in self._queues.values() if other is not queue]
        return choose_to_shed(newcomer, excess, queue, others, self._find_unstarted_request)

    def _find_unstarted_request(self, waiter: Waiter) -> list[Waiter]:
        """Return the waiters of all choices of a request, or none: shedding one choice would fail the others."""
        stream, _ = self._waiting[waiter]
        request = self._requests.find(stream.id)
        waiters = []
        for choice in request.streams if request else [stream]:
            entry = self._entries.get(choice)
            is_new = choice.state.phase is Phase.ADMITTED or choice.state.shed  # else it lost its worker or its gateway
            if entry is None or entry.waiter is None or not is_new:
                return []
            waiters.append(entry.waiter)
        return waiters

    def shed(self, waiters: list[Waiter], why: str) -> None:
        for stream, _ in [self._waiting[waiter] for waiter in waiters]:
            self.release(stream)
            stream.feed(ev.NoWorker(stream.state.epoch, ev.ErrorType.OVERLOADED, why))

    def has_turn(self, stream: Stream) -> bool:
        """Return whether the stream may look for a slot now, without overtaking others."""
        return stream is self._offered or stream.job.request.model not in self._queues

    def busy_check(self, stream: Stream) -> IsBusy:
        return self.slots.busy_check(stream.job.request.model, self._tenant(stream).priority)

    def may_prefer(self, stream: Stream) -> bool:
        """Return whether the stream may still wait for a better worker.

        A stream waits for better workers only once. A session has no timer, and follows its hash every time.
        """
        return self._entry(stream).preference_timer is None

    def hold(self, stream: Stream, preference: Preference | None = None, line: Line = Line.SLOT) -> None:
        """Queue a stream whose dispatch is under way. It gets `ev.Dequeued` when it should try again."""
        entry = self._entry(stream)
        full_length = context_needed(stream.job.sampling, stream.job.prompt_tokens, len(stream.tokens))
        wants_long_context = full_length > self._table.candidates().shortest
        destination = _Destination(
            self._queue_key(stream), self._tenant(stream).priority, wants_long_context, line=line
        )
        if preference is not None:
            destination = destination._replace(preferred=preference.launches, has_timer=preference.seconds is not None)
            if preference.seconds is not None:
                loop = asyncio.get_running_loop()
                entry.preference_timer = loop.call_later(preference.seconds, self._end_preference, stream)
            if entry.waiter is not None and entry.waiter.destination == destination:
                return  # as a new waiter it would be offered the same slot forever
        elif entry.waiter is not None:
            current = self._waiting[entry.waiter][1].line
            if line in (Line.SLOT, current) or current is Line.DUE:
                return
        self._join(stream, destination)
        if stream is not self._offered:
            self.wake()

    def sent(self, stream: Stream, cached_tokens: int) -> None:
        """Record that the stream has a worker."""
        entry = self._entry(stream)
        if (waiter := entry.waiter) is not None and waiter.tenant == entry.tenant and entry.charged_in is None:
            entry.charged_in = self._queues[stream.job.request.model]
            entry.charged = waiter.cost - cached_tokens
            entry.charged_in.serve(waiter, entry.charged)
        self.release(stream)

    def release(self, stream: Stream) -> None:
        """Take the stream out of the queue, if it is there."""
        entry = self._entries.get(stream)
        if entry is not None and entry.waiter is not None:
            self._remove(entry.waiter)
            entry.waiter = None
            asyncio.get_running_loop().call_soon(self.on_shorter)

    def forget(self, stream: Stream) -> None:
        """Settle the account of a stream that has ended."""
        self.release(stream)
        if (entry := self._entries.pop(stream, None)) is None:
            return
        self.slots.count_streams(stream.job.request.model, entry.tenant, -1)
        if entry.preference_timer is not None:
            entry.preference_timer.cancel()
        if entry.charged_in is not None:
            used = stream.job.prompt_tokens - stream.job.cached + len(stream.tokens)
            entry.charged_in.charge(entry.tenant, used - entry.charged)
        self.wake()

    def wake(self) -> None:
        """Offer free slots to the waiting streams, at most once per loop iteration."""
        if self._queues and not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            asyncio.get_running_loop().call_soon(self._offer_slots)

    def offer_turns(self) -> None:
        """Let the streams that wait for room in a cache look again. That is too costly for every wake."""
        self._are_turns_offered = True
        self.wake()

    def end_turn_wait(self, stream: Stream) -> None:
        if (waiter := self._entries[stream].waiter) is not None:
            self._join(stream, self._waiting[waiter][1]._replace(line=Line.DUE))

    def _offer_slots(self) -> None:
        self._is_wake_scheduled = False
        for queue in list(self._queues.values()):
            blocked: set[Hashable] = set()
            while (oldest := queue.head(blocked)) is not None:
                waiter = self._choose_in_line(queue, oldest)
                stream, destination = self._waiting[waiter]
                if stream.error is not None:  # it was cancelled or timed out, and is about to close
                    self.release(stream)
                elif self._is_worth_trying(destination):
                    self._offered = stream
                    stream.feed(ev.Dequeued(stream.state.epoch))
                    self._offered = None
                if waiter in self._waiting:
                    blocked.add(destination)
        self._are_turns_offered = False

    def _choose_in_line(self, queue: FairQueue, oldest: Waiter) -> Waiter:
        """Pass over the waiters that would start too late for their clients (ADR 40)."""
        stream, destination = self._waiting[oldest]
        if destination.line is not Line.SLOT or destination.priority == REPLAY_RANK:
            return oldest
        limit = self.limit_wait(stream)
        return oldest if limit == math.inf else queue.pass_over(oldest, until=(time.time() - limit) * 1000.0)

    def _is_worth_trying(self, destination: _Destination) -> bool:
        """Check, without looking at a prompt, whether a slot is free or the workers are gone."""
        key = destination.key
        serving = self._table.candidates().serving(key.model, key.adapter, key.pin, key.unfit)
        if isinstance(serving, NoRoute):
            return True
        if destination.has_timer and all(map(self._table.may_be_busy, destination.preferred)):
            return False
        if destination.line is Line.TURN:
            return self._are_turns_offered
        has_no_slot = self.slots.busy_check(key.model, destination.priority)

        def is_busy(endpoint: Endpoint) -> bool:
            replicas = self._table.prefixes[endpoint.launch]
            is_slicing = destination.line is not Line.SLOT and all(replica.has_enough_to_slice for replica in replicas)
            return is_slicing or has_no_slot(endpoint)

        if preferred := [endpoint for endpoint in serving if endpoint.launch in destination.preferred]:
            return not all(map(is_busy, preferred))
        free_roles = {endpoint.role for endpoint in serving if not is_busy(endpoint)}
        return Role.UNIFIED in free_roles or {Role.PREFILL, Role.DECODE} <= free_roles

    def _end_preference(self, stream: Stream) -> None:
        if (waiter := self._entries[stream].waiter) is not None:
            _, destination = self._waiting[waiter]
            self._join(stream, destination._replace(preferred=frozenset(), has_timer=False))
            self.wake()

    def _join(self, stream: Stream, destination: _Destination) -> None:
        """Put the stream in line for a destination. If it was waiting for another, it keeps its turn."""
        entry = self._entries[stream]
        job = stream.job
        previous = entry.waiter
        if previous is not None:
            entry.waiter = replace(previous, destination=destination)
        else:
            # they come from the replay queue, most urgent first
            has_replay_priority = destination.priority == REPLAY_RANK
            entry.waiter = Waiter(
                self._tenant(stream),
                tokens=0 if stream.first_choice else weigh_prompt(job.prompt_tokens, job.request.media_bytes),
                cost=expected_cost(job.prompt_tokens, job.sampling.max_new),
                arrived_at=0.0 if has_replay_priority else stream.started_ms,
                destination=destination,
            )
        if job.request.model not in self._queues:
            self._queues[job.request.model] = FairQueue()
            self._announce(stream.context.now())
        self._queues[job.request.model].join(entry.waiter)
        self._waiting[entry.waiter] = stream, destination
        self.preferring.update(destination.preferred)
        if previous is not None:
            self._remove(previous)

    def _remove(self, waiter: Waiter) -> None:
        _, destination = self._waiting.pop(waiter)
        if destination.preferred:
            self.preferring -= Counter(destination.preferred)
        queue = self._queues[destination.key.model]
        queue.leave(waiter)
        if not queue.queued:
            del self._queues[destination.key.model]

    def _announce(self, now: float) -> None:
        if self._table.cluster_load.peer_load.gateways > 1 and now - self._announced_at >= ANNOUNCE_INTERVAL:
            self._announced_at = now
            self._table.publish_soon()

    def _entry(self, stream: Stream) -> _Entry:
        if (entry := self._entries.get(stream)) is None:
            entry = self._entries[stream] = _Entry(stream.caller.tenant)
            self.slots.count_streams(stream.job.request.model, entry.tenant, 1)
        return entry

    def _tenant(self, stream: Stream) -> Tenant:
        tenant = self._entry(stream).tenant
        return Tenant(REPLAY_RANK) if is_replay(stream) else tenant

    def _queue_key(self, stream: Stream) -> QueueKey:
        job = stream.job
        model = job.request.model
        workers = self._table.candidates()
        unfit = set(stream.state.excluded)
        needed = context_needed(job.sampling, job.prompt_tokens, len(stream.tokens), at_least=True)
        if needed > workers.shortest:
            unfit.update(endpoint.launch for endpoint in workers.endpoints if endpoint.context_length < needed)
        if route := job.relayed_route:
            unfit.update(endpoint.launch for endpoint in workers.endpoints if route not in endpoint.routes)
        if workers.mixed and stream.tokens:
            variant = stream.placement.revision, stream.placement.tokenizer_digest
            unfit.update(endpoint.launch for endpoint in workers.endpoints if endpoint.variant != variant)
        adapter = job.adapter if self._table.has_adapter(model, job.adapter) else ""
        pin = "" if stream.state.lost else stream.caller.pin
        return QueueKey(model, pin, adapter, frozenset(unfit))


def is_replay(stream: Stream) -> bool:
    """Check whether the stream has had a worker, other than one that refused it."""
    # a worker that answers with errors always has a free slot, and would turn the whole queue into replays
    was_refused = stream.state.shed or stream.state.cause is ev.Break.ENGINE_FAILED
    return bool(stream.tokens) or (bool(stream.placement.launch) and not was_refused)
