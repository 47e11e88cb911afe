"""Moves conversations between two of their steps: off a draining launch, or to one that has too few (ADR 36).

A step runs where its context is cached, while the prefill queue copies its prompt to the target. The next step goes
there. Invariants: only a prompt that has got a token is copied, so no copy spreads a crash. A draining launch gets
steps only while our record counts conversations on it, and never again afterwards (R4).
"""

import asyncio
from dataclasses import dataclass, field

import structlog

from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.routing.cache.conversation_table import Conversation
from infctl.domain.routing.cache.conversations import Cache, choose_target, is_costly, must_catch_up, repays_move
from infctl.domain.routing.moves.slices import Caching, Source
from infctl.domain.routing.pairs import Route
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import CONVERSATION_MOVES
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.scheduler.moves.preparation import Move, Preparation
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
TICK_SECONDS = 0.25  # that of the prefill queue
# A copy gives way to all other prefill, but no gateway waits for it longer than this, or than so many times its own.
COPY_TIMEOUT_SECONDS = 20.0
COPY_TIMEOUT_FACTOR = 10.0
FAILED_TARGET_SECONDS = 300.0  # without copies; it refused a slice or kept none, and each try wastes a few
DRAIN = "drain"
BALANCE = "balance"


@dataclass(eq=False)
class _Departure:
    """A draining launch, with so many conversations `left`. `steps` has the latest request of those not copied."""

    until: float
    left: int = 0
    steps: dict[int, Stream] = field(default_factory=dict)


@dataclass(eq=False)
class ConversationMoves(StreamObserver):
    context: GatewayContext
    table: RoutingWatcher
    registry: StreamRegistry
    router: Router
    queue: PrefillQueue
    conversations: Conversations
    _departures: dict[str, _Departure] = field(default_factory=dict)  # by launch
    _copies: dict[Preparation, int] = field(default_factory=dict)  # with the id of the conversation
    _later_steps: dict[int, Stream] = field(default_factory=dict)  # the latest since a copy began, by the same id
    _failed_at: dict[str, float] = field(default_factory=dict)  # by launch

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            now = self.context.now()
            self._failed_at = {launch: at for launch, at in self._failed_at.items() if now - at < FAILED_TARGET_SECONDS}
            for preparation in [preparation for preparation in self._copies if not self._is_wanted(preparation)]:
                preparation.close()
                self._end_copy(preparation, "dropped")
            for launch in list(self._departures):
                self._advance(launch)

    def first_token(self, stream: Stream) -> None:
        conversation = self.conversations.of(stream)
        if conversation is None or not conversation.is_returning:
            return
        source = self.conversations.find_replica(conversation.home)
        if source is None or source.launch != stream.placement.launch:
            return
        if conversation.id in self._copies.values():
            self._later_steps[conversation.id] = stream
        if source.launch in self.conversations.leaving:
            self._departures[source.launch].steps[conversation.id] = stream
            self._advance(source.launch)
        elif is_costly(conversation.tokens, source.expected_rate):
            self._balance(stream, conversation, source)

    def _balance(self, stream: Stream, conversation: Conversation, source: Replica) -> None:
        """Copy the conversation to another replica, if the better balance repays the move.

        A rollout that is being judged has its own rule for the share of the new groups.
        """
        now = self.context.now()
        if conversation.is_moving(now) or source.endpoint.pool in self.table.trials:
            return
        same_variant = [
            endpoint
            for endpoint in self._list_targets(source)
            if endpoint.variant == source.endpoint.variant and endpoint.state is EndpointState.READY
        ]
        others = [cache for cache in self._describe(same_variant, conversation) if cache.place != source.place]
        target = choose_target(conversation, others)
        if target is None or any(other.is_moving(now) for other in target.residents.returning):
            return
        replica = self.conversations.find_replica(target.place)
        if (
            replica
            and not replica.backlog
            and repays_move(conversation, self.conversations.describe(source), target, now)
        ):
            self._start_copy(stream, conversation, target, BALANCE)

    # drains
    def endpoint_changed(self, record: EndpointRecord) -> None:
        """Count the conversations of a launch that begins to drain, before our record confirms the drain."""
        launch = record.launch
        if record.state == EndpointState.DRAINING and record.conversation_seconds and launch not in self._departures:
            departure = self._departures[launch] = _Departure(self.context.now() + record.conversation_seconds)
            self.conversations.leaving.add(launch)
            for stream in self.registry.streams_on(launch):
                if stream.tokens and (conversation := self.conversations.of(stream)) is not None:
                    departure.steps[conversation.id] = stream
        if launch in self._departures:
            self._advance(launch)

    def count_left(self, launch: str) -> int:
        return self._departures[launch].left if launch in self.conversations.leaving else 0

    def _advance(self, launch: str) -> None:
        departure = self._departures[launch]
        record = self.table.record(launch)
        if record is None or record.state != EndpointState.DRAINING:
            self.conversations.leaving.discard(launch)
            del self._departures[launch]
            return
        if launch not in self.conversations.leaving:
            return
        has_time = record.conversation_seconds and self.context.now() < departure.until
        may_go_on = has_time and not record.rank_stopped and self._is_healthy(launch)
        replicas = self.table.prefixes[launch] if may_go_on else ()
        had_some = departure.left > 0
        departure.left = sum(self._hand_over(departure, replica) for replica in replicas)
        if not departure.left:
            self.conversations.leaving.discard(launch)
            departure.steps.clear()
        if had_some and not departure.left:
            self.table.publish_soon()
            log.info("drain.conversations_left", group=record.group, launch=launch)

    def _hand_over(self, departure: _Departure, source: Replica) -> int:
        """Start the copies that can start, and count the conversations of this cache that are worth waiting for."""
        now = self.context.now()
        targets = self._list_targets(source)
        left = 0
        for conversation in self.conversations.describe(source).residents.returning:
            if conversation.is_moving(now):
                left += 1
                continue
            if (target := choose_target(conversation, self._describe(targets, conversation))) is None:
                continue
            left += 1
            # Each copy holds a slot of its target, so they go one at a time.
            is_free = all(copy.replica.place != target.place for copy in self._copies)
            if is_free and (stream := departure.steps.pop(conversation.id, None)) is not None and not stream.error:
                self._start_copy(stream, conversation, target, DRAIN)
        return left

    # copies
    def _is_healthy(self, launch: str) -> bool:
        """Return whether the launch is available, reachable and not slow.

        A stall does not count, because it may be one long step. If it lasts, the conversations leave by themselves.
        """
        health = self.table.health_of(launch)
        now = self.context.now()
        is_avoided = health.is_unreachable or not health.breaker.allows(now)
        return health.is_available(now) and not is_avoided and launch not in self.table.speeds.stragglers()

    def _list_targets(self, source: Replica) -> list[Endpoint]:
        """List the endpoints that could take the source's conversations.

        Other weights will do, since the next step is a new request.
        """
        origin = source.endpoint
        return [
            endpoint
            for endpoint in self.table.endpoints()
            if (endpoint.model, endpoint.tokenizer_digest) == (origin.model, origin.tokenizer_digest)
            if endpoint.role is Role.UNIFIED and not endpoint.standby
            if self.conversations.is_ready_or_stalled(endpoint.launch)
            if endpoint.adapters >= origin.adapters and endpoint.launch not in self._failed_at
            if (record := self.table.record(endpoint.launch)) and record.prefix_cache
        ]

    def _describe(self, endpoints: list[Endpoint], conversation: Conversation) -> list[Cache]:
        launches = (endpoint.launch for endpoint in endpoints if endpoint.context_length > conversation.tokens)
        return [self.conversations.describe(replica) for launch in launches for replica in self.table.prefixes[launch]]

    def _start_copy(self, stream: Stream, conversation: Conversation, target: Cache, reason: str) -> None:
        replica = self.conversations.find_replica(target.place)
        assert replica is not None and conversation.home is not None
        endpoint = next(endpoint for endpoint in self.table.endpoints() if endpoint.launch == replica.launch)
        timeout = max(COPY_TIMEOUT_SECONDS, COPY_TIMEOUT_FACTOR * conversation.tokens / target.rate)
        self.conversations.update(conversation.move_to(target.place, self.context.now() + timeout))
        prompt = self.router.lookup(stream)
        prompt.use_replica(endpoint, replica)
        move = Move(Source.HEALTHY, None, conversation.home[0], reason, len(stream.tokens), is_named=True)
        self._copies[self.queue.add(stream, move, Route(endpoint), prompt)] = conversation.id

    def _is_wanted(self, preparation: Preparation) -> bool:
        conversation = self.conversations.known.get(self._copies[preparation])
        if conversation is None or conversation.target != preparation.replica.place:
            return False
        if preparation.move.why == DRAIN and preparation.move.origin not in self._departures:
            return False  # the drain was undone, or the launch has ended
        now = self.context.now()
        is_target_usable = not (self.queue.is_target_gone(preparation) or self.queue.is_target_stalled(preparation))
        return is_target_usable and conversation.is_moving(now) and conversation.is_live(now)

    def on_copy_ended(self, preparation: Preparation, is_cached: bool) -> None:
        if preparation.caching is Caching.NONE:
            self._failed_at[preparation.replica.launch] = self.context.now()
        if not (is_cached and self._catch_up(preparation)):
            self._end_copy(preparation, "moved" if is_cached else "failed")

    def _catch_up(self, preparation: Preparation) -> bool:
        """Copy what the steps have added during a slow copy. Return whether that has begun."""
        stream = self._later_steps.pop(self._copies[preparation], None)
        conversation = self.conversations.known.get(self._copies[preparation])
        if stream is None or stream.error or conversation is None or not self._is_wanted(preparation):
            return False
        if not must_catch_up(stream.job.prompt_tokens, preparation.tokens, preparation.computed):
            return False
        del self._copies[preparation]
        self._start_copy(stream, conversation, self.conversations.describe(preparation.replica), preparation.move.why)
        return True

    def _end_copy(self, preparation: Preparation, outcome: str) -> None:
        self.context.metrics.count(CONVERSATION_MOVES, preparation.move.why, outcome)
        self._later_steps.pop(self._copies[preparation], None)
        conversation = self.conversations.known.get(self._copies.pop(preparation))
        if conversation is None or conversation.target != preparation.replica.place:
            return
        if outcome == "moved":
            self.conversations.update(conversation.place_at(preparation.replica.place, self.context.now()))
        else:
            self.conversations.update(conversation.move_to(None))
