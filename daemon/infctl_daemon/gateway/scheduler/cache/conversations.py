"""Follows the conversation of each long request, and exchanges conversations with the other gateways (ADR 36).

Without etcd a gateway goes on with what it knew, and with its own requests. The rules are in
`domain.routing.cache`.
"""

import heapq
import random
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

import msgspec

from infctl.domain.model import EndpointState
from infctl.domain.routing.cache.conversation_table import (
    MAX_PAUSE_SECONDS,
    MAX_STEP_SECONDS,
    Conversation,
    ConversationTable,
    Place,
    Residents,
    count_shared,
)
from infctl.domain.routing.cache.conversations import Cache, is_costly
from infctl.domain.routing.cache.prefix import BLOCK, namespace
from infctl.domain.routing.cache.turns import Shortage, is_miss
from infctl.domain.value import replace
from infctl.store.records.conversations import ConversationReport
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.upstream.request import cache_salt

MAX_REPORTED = 256  # in one record, the longest first; about 40 kB
MAX_COMPARED = 256  # prompts, of 15 kB at 120,000 tokens; a prefix that was found among them stays known
RESIDENTS_TTL_SECONDS = 0.5  # conversations also end by time alone


@dataclass(eq=False)
class Conversations(StreamObserver):
    """`waiting` has our streams that wait for their turn, of which the `due` ones may not wait any longer.

    `leaving` are the draining launches that still get the steps of their warm conversations. `shortages`
    has the evidence of thrashing, by model.
    """

    context: GatewayContext
    table: RoutingWatcher
    known: ConversationTable = field(default_factory=ConversationTable)
    waiting: dict[Stream, None] = field(default_factory=dict)
    due: set[Stream] = field(default_factory=set)
    leaving: set[str] = field(default_factory=set)
    shortages: dict[str, Shortage] = field(default_factory=dict)
    _expected: dict[Stream, tuple[Place, int]] = field(default_factory=dict)  # where so many tokens should be cached
    _ids: dict[Stream, int] = field(default_factory=dict)
    _open_ids: set[int] = field(default_factory=set)
    _recent: dict[int, tuple[int, Sequence[int]]] = field(default_factory=dict)  # by id: a namespace and its blocks
    _unreported: dict[int, None] = field(default_factory=dict)
    _residents: dict[Place, Residents] = field(default_factory=dict)
    _residents_at: float = 0.0

    @property
    def _has_peers(self) -> bool:
        return self.table.cluster_load.peer_load.gateways > 1

    def of(self, stream: Stream) -> Conversation | None:
        return self.known.get(self._ids[stream]) if stream in self._ids else None

    def follow(self, stream: Stream, blocks: Sequence[int]) -> Conversation | None:
        """Return the conversation of a prompt with these `blocks`. A draft, which has no id, is not recorded."""
        if stream in self._ids or stream.ended.is_set():  # a copy outlasts its stream
            return self.of(stream)
        now = self.context.now()
        space = _make_space(stream.job)
        tip = blocks[-2] ^ space  # a chat template may write the end of a prompt differently in the next step
        earlier = self.known.find(blocks, space)
        if earlier is None or earlier.id in self._open_ids:
            conversation = Conversation(random.getrandbits(48), tip, stream.job.prompt_tokens, now)
            if earlier is not None and earlier.tip == tip:
                # A retry may arrive before its first try is closed. A step's other choices may follow it into a drain.
                home = earlier.home if earlier.home and earlier.home[0] in self.leaving else None
                conversation = replace(conversation, waiting_since=earlier.waiting_since, home=home)
        else:
            self._add_to_index(earlier, stream.job, blocks)
            conversation = earlier.begin_step(tip, stream.job.prompt_tokens, now)
            self._expect_cached(stream, earlier, blocks)
        tenant = stream.caller.tenant
        conversation = self._add_forks(conversation, blocks, space)
        conversation = replace(conversation, priority=tenant.priority, key=tenant.name, weight=tenant.weight)
        if stream.id:
            self._recent.pop(conversation.id, None)
            self._recent[conversation.id] = space, array("q", blocks)
            if len(self._recent) > MAX_COMPARED:
                del self._recent[next(iter(self._recent))]
            self._ids[stream] = conversation.id
            self._open_ids.add(conversation.id)
            self.update(conversation)
        return conversation

    def _add_to_index(self, earlier: Conversation, job: GenerationJob, blocks: Sequence[int]) -> None:
        """Add the conversation's last step to the prefix index of its home.

        Without KV events, only a peer's report tells that it has sent or moved the last step there.
        """
        now = self.context.now()
        home = self.find_replica(earlier.home)
        if home is None or home.launch in self.table.prefixes.followed or not self._has_peers:
            return
        if earlier.waiting_since is None and earlier.is_live(now):
            tip_index = blocks.index(earlier.tip ^ _make_space(job))
            home.cache.add(blocks[: tip_index + 1], find_namespace(job, home.salt), now)

    def _expect_cached(self, stream: Stream, earlier: Conversation, blocks: Sequence[int]) -> None:
        """Remember what a step should find cached, unless it is a retry or follows a long pause."""
        is_prompt = self.context.now() - earlier.seen_at <= MAX_PAUSE_SECONDS
        tip = earlier.tip ^ _make_space(stream.job)
        if stream.id and earlier.home and earlier.waiting_since is None and is_prompt and tip != blocks[-2]:
            self._expected[stream] = earlier.home, (blocks.index(tip) + 1) * BLOCK

    def first_token(self, stream: Stream) -> None:
        """Count a miss if the context was evicted from its home."""
        if stream not in self._expected:
            return
        place, tokens = self._expected.pop(stream)
        conversation = self.of(stream)
        if conversation is not None and conversation.home == place:
            self._count_miss(conversation, tokens - stream.job.cached)

    def _count_miss(self, conversation: Conversation, lost_tokens: int) -> None:
        home = self.find_replica(conversation.home)
        if lost_tokens > 0 and home and is_miss(conversation, lost_tokens, self.describe(home)):
            self.update(replace(conversation, misses=conversation.misses + 1))

    def _add_forks(self, conversation: Conversation, blocks: Sequence[int], space: int) -> Conversation:
        """Add the known forks, and those at which the prompt leaves a recent one. That conversation gets them too."""
        conversation = replace(conversation, forks=self.known.find_forks(blocks, space))
        shared_blocks = conversation.shared_blocks
        for other_id, (other_space, other_blocks) in self._recent.items():
            count = count_shared(blocks, other_blocks, shared_blocks) if other_space == space else 0
            if count and other_id != conversation.id and (other := self.known.get(other_id)) is not None:
                shared_blocks = count
                fork = blocks[count - 1] ^ space, count * BLOCK
                conversation = conversation.add_fork(fork)
                self.update(other.add_fork(fork))
        return conversation

    def place(self, stream: Stream, replica: Replica | None) -> None:
        """Record that the stream's context goes to this cache. None: to one that is nobody's home.

        An agent that has lost its home has lost its context too, which needs no answer to show.
        """
        self._end_wait(stream)
        if replica is None or (conversation := self.of(stream)) is None:
            return
        placed = conversation.place_at(replica.place, self.context.now())
        self.update(placed)
        old_home = conversation.home or replica.place
        if conversation.is_returning and old_home != replica.place and not self.is_ready_or_stalled(old_home[0]):
            self._count_miss(placed, placed.tokens)

    def hold(self, stream: Stream, replica: Replica) -> bool:
        """Record that the stream waits for its turn, because this cache is full. Return whether that is news."""
        conversation = self.of(stream)
        is_news = stream not in self.waiting
        self.waiting[stream] = None
        if conversation is not None and (is_news or self.find_replica(conversation.home) is None):
            arrived_at = stream.state.deadline - stream.timeout_seconds  # it may have waited for a prefill first
            self.update(conversation.wait_for(replica.place, arrived_at))
        return is_news

    def _end_wait(self, stream: Stream) -> None:
        self.waiting.pop(stream, None)
        self.due.discard(stream)

    def closed(self, stream: Stream) -> None:
        if stream not in self._ids:
            return
        self._end_wait(stream)
        self._expected.pop(stream, None)
        conversation = self.of(stream)
        self._open_ids.discard(self._ids.pop(stream))
        if conversation is not None:
            tokens = stream.job.prompt_tokens + len(stream.tokens)
            self.update(replace(conversation, is_open=False, seen_at=self.context.now(), tokens=tokens))

    def renew(self) -> None:
        """Keep the conversations of long steps live, here and at our peers."""
        now = self.context.now()
        for stream in self._ids:
            if (conversation := self.of(stream)) is not None and now - conversation.seen_at > MAX_STEP_SECONDS / 4:
                tokens = stream.job.prompt_tokens + len(stream.tokens)
                self.update(replace(conversation, is_open=True, seen_at=now, tokens=tokens))

    # caches
    def find_replica(self, place: Place | None) -> Replica | None:
        launch, number = place or ("", 0)
        replicas = self.table.prefixes.get(launch, ())
        return replicas[number] if 0 <= number < len(replicas) else None

    def list_replicas(self, model: str) -> list[Replica]:
        """List the caches that get the model's steps. Long prefills often stall an engine that thrashes."""
        of_model = (endpoint for endpoint in self.table.endpoints() if endpoint.model == model)
        usable = [endpoint for endpoint in of_model if self.is_ready_or_stalled(endpoint.launch)]
        endpoints = [endpoint for endpoint in usable if not endpoint.standby] or usable
        return [replica for endpoint in endpoints for replica in self.table.prefixes[endpoint.launch]]

    def is_short_of_room(self, model: str) -> bool:
        return model in self.shortages and self.shortages[model].is_shown(self.context.now())

    def is_ready_or_stalled(self, launch: str) -> bool:
        """Return whether the launch is ready, or suspect and perhaps only busy.

        A stall may be short, and is no reason to give up a cache.
        """
        state = self.table.candidates().states.get(launch)
        return state is EndpointState.READY or (state is EndpointState.SUSPECT and self.table.may_be_busy(launch))

    def describe(self, replica: Replica) -> Cache:
        now = self.context.now()
        if now - self._residents_at > RESIDENTS_TTL_SECONDS:
            self._residents.clear()
            self._residents_at = now
        place = replica.place
        if place not in self._residents:
            live = self.known.list_live(place, now)
            self._residents[place] = Residents(other for other in live if other.waiting_since is None)
        return Cache(
            place=place,
            capacity=replica.cache_tokens,
            residents=self._residents[place],
            rate=replica.expected_rate,
            running=replica.count_requests(now),
            token_seconds=self.table.speeds.token_seconds.get(replica.launch),
        )

    def count_tokens(self) -> Counter[str]:
        """Count, by launch, the tokens of the live contexts that are at home there or wait for room."""
        tokens: Counter[str] = Counter()
        for place in self.known.list_places():
            if demand := self.count_demand(place):
                tokens[place[0]] += demand
        return tokens

    def count_demand(self, place: Place) -> int:
        live = self.known.list_live(place, self.context.now())
        return Residents(other for other in live if other.home == place).tokens

    def count_waiting(self) -> Counter[str]:
        """Count, by launch, our streams that wait for room there."""
        conversations = filter(None, map(self.of, self.waiting))
        return Counter(conversation.home[0] for conversation in conversations if conversation.home)

    def update(self, conversation: Conversation) -> None:
        """Store a change of ours. Peers hear at once of a long conversation that comes or goes."""
        before = self.known.get(conversation.id)
        self._store(conversation)
        if not self._has_peers:
            return
        self._unreported[conversation.id] = None
        home = self.find_replica(conversation.home)
        has_moved = before is None or before.placements != conversation.placements
        if has_moved and home and is_costly(conversation.tokens, home.expected_rate):
            self.table.publish_soon()

    def _store(self, conversation: Conversation) -> None:
        before = self.known.get(conversation.id) or conversation
        for place in filter(None, (before.home, before.target, conversation.home, conversation.target)):
            self._residents.pop(place, None)
        self.known.put(conversation)
        if conversation.misses > before.misses and (home := self.find_replica(conversation.home)):
            model = home.endpoint.model
            prefill_seconds = conversation.tokens / home.expected_rate
            self.shortages[model] = self.shortages.get(model, Shortage()).add_miss(prefill_seconds, self.context.now())

    # exchange with other gateways
    def take_report(self) -> list[ConversationReport]:
        """Return what has changed since the last call. The next step makes up for a report that is lost."""
        changed = filter(None, map(self.known.get, self._unreported))
        longest = heapq.nlargest(MAX_REPORTED, changed, key=attrgetter("tokens"))
        self._unreported.clear()
        now = self.context.now()
        return [ConversationReport(**vars(conversation.shift_times(-now))) for conversation in longest]

    def add_reports(self, reports: Iterable[ConversationReport]) -> None:
        for report in reports:
            reported = Conversation(**msgspec.structs.asdict(report)).shift_times(self.context.now())
            self._store(self.known.merge(reported))


def find_namespace(job: GenerationJob, salt: str) -> int:
    """Return a prompt's namespace on an endpoint with this salt."""
    extra = job.request.extra
    return namespace(job.adapter, cache_salt(salt, extra), str(extra.get("extra_key") or ""))


def _make_space(job: GenerationJob) -> int:
    """Return the namespace of the job's conversation.

    Unlike a cache's namespace, that of a conversation is the same on all launches of its model.
    """
    return find_namespace(job, "") ^ namespace(job.request.model)
