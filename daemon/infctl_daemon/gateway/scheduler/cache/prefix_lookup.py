"""Looks up an attempt's prompt in the prefix index, and teaches the index what was sent where."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.cache.conversation_table import Conversation
from infctl.domain.routing.cache.conversations import MIN_TOKENS, is_costly
from infctl.domain.routing.cache.prefix import BLOCK, block_hashes
from infctl.domain.routing.cache.recent_prompts import RecentPrompts
from infctl.domain.routing.cache.turns import find_tenants_over_share, must_wait, would_displace
from infctl.domain.routing.moves.slices import RECOVERY_ROUND_SECONDS, is_short_request
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.cache_aware import WORTHWHILE, CacheState, cache_aware
from infctl.domain.routing.policies.session import by_session
from infctl.domain.routing.queues.slots import RESERVED_OUTPUT_TOKENS
from infctl.domain.routing.tenant import Tenant
from infctl.store.records.routing_choice import RoutingChoice
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.media import NOT_IN_IDS
from infctl_daemon.gateway.routing.prefix_index import Prefill, Replica
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations, find_namespace
from infctl_daemon.gateway.streams.stream import Stream

MAX_OTHER_LAUNCHES = 4  # other launches whose prefixes a stream's record names
MIN_EXPECTED_OUTPUT = 256  # tokens; a mean of finished streams misses the long ones that still run
MAX_PREFILL_FOR_ROOM = 2  # times that in a full cache, where each new token at worst evicts one that is needed again
_DECODE = Role.DECODE


def _expand_prompt(job: GenerationJob) -> Sequence[int]:
    """Return the prompt as an engine caches it: each image is a run of ids that derive from its content."""
    if not job.request.images:
        return job.prompt_ids
    ids = list(job.prompt_ids)
    for image in reversed(job.request.images):
        ids[image.position : image.position] = [image.key] * max(1, image.tokens)
    return ids


def hash_prompt(job: GenerationJob) -> list[int]:
    """Return the prompt's block hashes, which are computed once for all attempts."""
    if job.blocks is None:
        job.blocks = block_hashes(_expand_prompt(job))
    return job.blocks


@dataclass(eq=False, slots=True)
class Booking:
    """An attempt's entry in the index."""

    replica: Replica
    prefill: Prefill
    sent_at: float
    reserved: int

    def first_token(self) -> None:
        prefill = self.prefill
        if self.replica.end_prefill(prefill):
            self.replica.note_prefilled(prefill.cached, prefill.cached + prefill.uncached)

    def end(self, stream: Stream, now: float, *, has_output: bool) -> None:
        """Add the output, which the next turn of a chat repeats; or withdraw a prompt that was never computed."""
        blocks = self.prefill.blocks
        space = self.prefill.space
        cache = self.replica.cache
        self.replica.running -= 1
        self.replica.reserved -= self.reserved
        self.replica.holds.remove(blocks, space)
        if self.replica.end_prefill(self.prefill):
            cache.forget([block ^ space for block in blocks[self.prefill.cached // BLOCK :]], self.sent_at)
        elif has_output and blocks:
            prompt = _expand_prompt(stream.job)
            start = len(blocks) * BLOCK
            rest = list(prompt[start:]) + stream.tokens[max(0, start - len(prompt)) : -1]  # the last token has no KV
            if output_blocks := block_hashes(rest, blocks[-1]):
                cache.add(blocks + output_blocks, space, now)


class PrefixLookup:
    """The prompt of one attempt, including the tokens that a replay continues from.

    `home` is the cache of a new request's conversation, if that is worth staying with and has most of the prompt.
    """

    def __init__(
        self, table: RoutingTable, recent: RecentPrompts, conversations: Conversations, stream: Stream
    ) -> None:
        job = stream.job
        self.tokens = job.prompt_tokens + len(stream.tokens)
        self.stream_seconds = table.mean_streams[job.request.model].seconds
        self._table = table
        self._recent = recent
        self._stream = stream
        self._now = stream.context.now()
        self._session = stream.caller.options.session
        self._is_moving = bool(stream.tokens or stream.placement.launch)
        self.only_ids = not any(map(job.request.extra.get, NOT_IN_IDS))
        is_hashable = bool(job.request.images) or self.only_ids
        self._is_indexed = self.tokens >= WORTHWHILE and is_hashable
        self._matched = 0  # blocks on the last replica; most have the same, such as a system prompt
        self._namespaces: dict[str, int] = {}
        self._best_replicas: dict[str, tuple[Replica | None, CacheState]] = {}
        self._conversations = conversations
        self._conversation: Conversation | None = None
        self.home: Replica | None = None
        if is_hashable and job.prompt_tokens >= MIN_TOKENS and not job.sampling.task:
            self._conversation = conversations.follow(stream, hash_prompt(job))
            self.home = self._find_home()

    def _find_home(self) -> Replica | None:
        conversation = self._conversation
        if conversation is None or conversation.waiting_since is not None or self._is_moving or self._stream.caller.pin:
            return None
        home = self._conversations.find_replica(conversation.home)
        if home is None or not is_costly(self.tokens, home.expected_rate):
            return None
        is_serving = self._conversations.is_ready_or_stalled(home.launch) or home.launch in self._conversations.leaving
        return home if is_serving and self.state_on(home).cached >= self.tokens / 2 else None

    @property
    def policy(self) -> Policy:
        policy = self._policy_for(self, self.home.launch if self.home else "")
        return policy if self._conversation is None else partial(self._prefer_room, policy)

    def _prefer_room(self, policy: Policy, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
        """Keep a cold context out of a full cache, if another has room, a free slot and not much more to prefill.

        Nobody waits for that, so an estimate is enough.
        """
        choice = policy(endpoints, load)
        if not self._would_displace(choice):
            return choice
        (state,) = self.states([choice])
        max_uncached = MAX_PREFILL_FOR_ROOM * (self.tokens - state.cached)
        with_room = [
            endpoint
            for endpoint, other in zip(endpoints, self.states(endpoints), strict=True)
            if self.tokens - other.cached <= max_uncached and load.get(endpoint.launch, 0) < endpoint.max_running
            if not self._would_displace(endpoint)
        ]
        return policy(with_room, load) if with_room else choice

    def _policy_for(self, prompt: PrefixLookup | _AmongReplicas, home: str) -> Policy:
        policy = partial(by_session, self._session) if self._session else partial(cache_aware, prompt)
        if self.home is None or (self.home.launch in self._table.speeds.slowdown and not self._session):
            return policy
        return partial(_prefer_home, home, policy)

    @cached_property
    def _blocks(self) -> list[int]:
        if not self._is_indexed:
            return []
        job = self._stream.job
        blocks = hash_prompt(job)
        rest = list(_expand_prompt(job)[len(blocks) * BLOCK :]) + self._stream.tokens
        return blocks + block_hashes(rest, blocks[-1] if blocks else 0)

    def _make_namespace(self, salt: str) -> int:
        """Return the prompt's namespace on an endpoint with this salt."""
        space = self._namespaces[salt] = find_namespace(self._stream.job, salt)
        return space

    def states(self, endpoints: Sequence[Endpoint]) -> list[CacheState]:
        best_replicas = self._best_replicas
        return [(best_replicas.get(endpoint.launch) or self._find_replica(endpoint))[1] for endpoint in endpoints]

    def popularity(self, tokens: int) -> int:
        return self._recent.count(self._blocks, tokens // BLOCK)

    def _add_to_recent(self) -> None:
        self._recent.add(self._blocks, self._stream.job.prompt_ids, self._stream.started_ms / 1000.0)

    def state_on(self, replica: Replica) -> CacheState:
        """Return what the replica has cached of this prompt, and what is queued before it.

        A long or moving prompt queues behind all slices, and shares their prefixes. Others wait for one round.
        """
        now = self._now
        is_indexed = self._uses_index(replica)
        matched = 0
        if is_indexed:
            salt = replica.salt
            space = self._namespaces[salt] if salt in self._namespaces else self._make_namespace(salt)
            matched = self._matched = replica.cache.match(self._blocks, space, self._matched)
        queued = replica.queued(now)
        if replica.backlog and (self._is_moving or self._is_long(replica, matched * BLOCK)):
            queued += replica.backlog
            matched = max(matched, replica.holds.match(self._blocks, space)) if is_indexed else 0
        elif replica.backlog:
            queued += min(replica.backlog, RECOVERY_ROUND_SECONDS * replica.expected_rate)
        if not is_indexed:
            return CacheState(0, queued, replica.rate)
        sharers = replica.holds.count_holders(self._blocks[matched - 1], space) if matched else 0
        return CacheState(matched * BLOCK, queued, replica.rate, replica.cache.retention(now), 0.0, sharers)

    def _is_long(self, replica: Replica, cached: int) -> bool:
        return not is_short_request(self.tokens - cached, replica.expected_rate)

    def _uses_index(self, replica: Replica) -> bool:
        return self._is_indexed and replica.endpoint.pool not in self._table.least_loaded_pools

    def _find_replica(self, endpoint: Endpoint) -> tuple[Replica | None, CacheState]:
        """Find the endpoint's best replica; None for a decode worker, where the engine chooses."""
        replica = None
        state = CacheState()
        if endpoint.role is not _DECODE:
            replicas = self._table.prefixes[endpoint.launch]
            replica = replicas[0] if len(replicas) == 1 else self._choose_replica(replicas, endpoint.gateways)
            state = self.state_on(replica)
        speeds = self._table.speeds
        slowdown = speeds.slowdown.get(endpoint.launch) or speeds.batch_slowdown.get(endpoint.launch)
        if slowdown and not self._table.is_on_trial(endpoint.launch):
            state = state._replace(decode_delay=self._decode_delay(endpoint.launch, slowdown))
        self._best_replicas[endpoint.launch] = replica, state
        return replica, state

    def _decode_delay(self, launch: str, slowdown: float) -> float:
        """Return how much longer than its peers a slow launch would take for the rest of the output."""
        speeds = self._table.speeds
        job = self._stream.job
        produced = len(self._stream.tokens)
        mean_tokens = self._table.mean_streams[job.request.model].tokens
        output_tokens = min(job.sampling.max_new - produced, max(mean_tokens, produced, MIN_EXPECTED_OUTPUT))
        return output_tokens * speeds.token_seconds.get(launch, 0.0) * (1 - 1 / slowdown)

    def _choose_replica(self, replicas: list[Replica], gateways: int) -> Replica:
        """Apply the policy to a data-parallel group. Each replica has its own queue, which must not overflow."""
        free = [
            replica for replica in replicas if replica.waiting < max(1, replica.endpoint.max_queued // gateways)
        ] or replicas
        if self._conversation is not None:
            for lacks_room in (self._must_wait_on, self._would_displace_on):
                free = [replica for replica in free if not lacks_room(replica)] or free
        load = {replica.endpoint.launch: replica.count_requests(self._now) for replica in free}
        home = self.home.endpoint.launch if self.home and self.home in replicas else ""
        policy = self._policy_for(_AmongReplicas(self, replicas), home)
        return replicas[int(policy([replica.endpoint for replica in free], load).launch)]

    def choice(self, endpoint: Endpoint) -> RoutingChoice:
        """Describe the decision for the endpoint that computes the prompt."""
        replica, state = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        pinned = endpoint.group == (self._stream.target_group or self._stream.caller.pin)
        if self._is_indexed and (pinned or self._session):  # no policy has looked at the others, but `infctl plan` does
            self.states([other for other in self._table.endpoints() if other.variant == endpoint.variant])
        cached = {
            launch: other.cached for launch, (_, other) in self._best_replicas.items() if other.cached >= WORTHWHILE
        }
        if pinned:
            by = "pin"
        elif endpoint.launch in self._conversations.leaving and replica is self.home:
            by = "drain"
        elif self._session:
            by = "session"
        else:
            by = "cache" if cached else "load"
        cached.pop(endpoint.launch, None)
        waiting_since = self._conversation.waiting_since if self._conversation else None
        return RoutingChoice(
            by=by,
            group=endpoint.group,
            replica=replica.number if replica and len(self._table.prefixes[endpoint.launch]) > 1 else None,
            tokens=self.tokens,
            cached=min(state.cached, self.tokens - 1),  # engines always compute the last token
            queued=int(state.queued),
            requests=self._table.cluster_load.load.get(endpoint.launch, 0),
            elsewhere={
                launch: cached[launch] for launch in sorted(cached, key=cached.__getitem__)[-MAX_OTHER_LAUNCHES:]
            },
            turn_seconds=0.0 if waiting_since is None else round(self._now - waiting_since, 1),
        )

    def must_follow_slices(self, endpoint: Endpoint) -> bool:
        """Check whether this is a long new prompt, and the endpoint has enough to prefill in slices."""
        if self._is_moving or not any(replica.has_enough_to_slice for replica in self._table.prefixes[endpoint.launch]):
            return False
        replica, state = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        return replica is not None and replica.has_enough_to_slice and self._is_long(replica, state.cached)

    def would_stall(self, endpoint: Endpoint) -> bool:
        """Check whether the prompt would hold up the endpoint's other requests, if it were sent whole."""
        if self._conversation is None:
            return False
        replica, _ = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        if replica is None or not self._uses_index(replica):
            return False
        if not self._is_long(replica, replica.cache.match(self._blocks, self._namespaces[replica.salt]) * BLOCK):
            return False
        # Attention ranks step together. Conversations between two steps come back at any moment.
        has_requests = bool(self._table.cluster_load.load.get(endpoint.launch))
        return has_requests or bool(self._conversations.describe(replica).residents.paused)

    def must_wait_turn(self, endpoint: Endpoint) -> bool:
        """Check whether the endpoint's cache is needed for other conversations."""
        if self._conversation is None:
            return False
        replica, _ = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        return replica is not None and self._must_wait_on(replica)

    def _must_wait_on(self, replica: Replica) -> bool:
        conversations = self._conversations
        if self._conversation is None or self._is_moving or self._stream in conversations.due:
            return False
        if not (self._is_followed_on(replica) and self._table.max_cache_wait(replica.endpoint.pool)):
            return False
        if not conversations.is_short_of_room(replica.endpoint.model):
            return False
        return must_wait(self._conversation, conversations.describe(replica), self._tenants_over_share, self._now)

    @cached_property
    def _tenants_over_share(self) -> frozenset[Tenant]:
        assert self._conversation is not None
        replicas = self._conversations.list_replicas(self._stream.job.request.model)
        return find_tenants_over_share(self._conversation, list(map(self._conversations.describe, replicas)))

    def _would_displace(self, endpoint: Endpoint) -> bool:
        replica, _ = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        return replica is not None and self._would_displace_on(replica)

    def _would_displace_on(self, replica: Replica) -> bool:
        if self._conversation is None or self._is_moving or not self._is_followed_on(replica):
            return False
        uncached = self.tokens - self.state_on(replica).cached
        return would_displace(self._conversation, uncached, self._conversations.describe(replica))

    def _is_followed_on(self, replica: Replica) -> bool:
        """Return whether conversations are followed on this replica.

        A prefill worker delays no stream, and cannot be sent a context ahead of time.
        """
        return self._uses_index(replica) and replica.endpoint.role is Role.UNIFIED

    def wait_turn(self, endpoint: Endpoint) -> bool:
        """Record that the stream waits for room in the endpoint's cache. Return whether that is news."""
        replica, _ = self._best_replicas[endpoint.launch]
        assert replica is not None
        return self._conversations.hold(self._stream, replica)

    def settle_on(self, endpoint: Endpoint) -> None:
        """Record that the endpoint's cache is the home of the stream's conversation from now on."""
        if self._conversation is not None:
            replica, _ = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
            is_followed = replica is not None and self._is_followed_on(replica)
            self._conversations.place(self._stream, replica if is_followed else None)

    def fits_memory(self, endpoint: Endpoint) -> bool:
        replica, state = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        return replica is None or replica.has_memory_for(self.tokens - state.cached, self._now)

    def hold_on(self, replica: Replica) -> tuple[list[int], int]:
        """Hold the prompt's blocks on the replica that is being prepared. Return them and their namespace."""
        space = self._make_namespace(replica.salt)
        replica.holds.add(self._blocks, space)
        if self._blocks:
            self._add_to_recent()
        return self._blocks, space

    def use_replica(self, endpoint: Endpoint, replica: Replica) -> None:
        """Keep to the replica that has been prepared."""
        self._best_replicas[endpoint.launch] = replica, self.state_on(replica)

    def least_work(self, endpoint: Endpoint) -> tuple[int, float]:
        """Return the tokens that no cache is known to hold, and the endpoint's own prefill rate (0.0: unknown).

        Without KV events, or with a shared KV store, all of them may be cached.
        """
        replica, _ = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        record = self._table.record(endpoint.launch)
        followed = endpoint.launch in self._table.prefixes.followed
        if replica is None or not (self._uses_index(replica) and followed) or record is None or record.kv_identity:
            return 0, 0.0
        return self.tokens - max(state.cached for _, state in self._best_replicas.values()), replica.rate or 0.0

    def record_sent(self, endpoint: Endpoint) -> Booking | None:
        """Record that the prompt was sent, so that the next request with its prefix can follow it at once."""
        replica, state = self._best_replicas.get(endpoint.launch) or self._find_replica(endpoint)
        if replica is None:
            return None
        output_tokens = self._stream.job.sampling.max_new - len(self._stream.tokens)
        blocks = self._blocks if self._uses_index(replica) else []
        reserved = self.tokens - len(blocks) * BLOCK + min(output_tokens, RESERVED_OUTPUT_TOKENS)
        space = self._namespaces.get(replica.salt, 0)
        prefill = Prefill(blocks, space, state.cached, uncached=max(1, self.tokens - state.cached))
        replica.begin_prefill(prefill)
        replica.running += 1
        replica.reserved += reserved
        if blocks:
            replica.cache.add(blocks, space, self._now)
            replica.holds.add(blocks, space)
            self._add_to_recent()
        return Booking(replica, prefill, self._now, reserved)


def _prefer_home(home: str, policy: Policy, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
    """Choose the conversation's home if it is eligible, and else ask the policy.

    A conversation leaves by a move. A policy would send it off cold, or back to the copy that it has left.
    """
    return next((endpoint for endpoint in endpoints if endpoint.launch == home), None) or policy(endpoints, load)


class _AmongReplicas:
    """A prompt as a policy sees it when the endpoints stand for the replicas of one group."""

    def __init__(self, lookup: PrefixLookup, replicas: list[Replica]) -> None:
        self.tokens = lookup.tokens
        self.stream_seconds = lookup.stream_seconds
        self._lookup = lookup
        self._replicas = replicas

    def states(self, endpoints: Sequence[Endpoint]) -> list[CacheState]:
        return [self._lookup.state_on(self._replicas[int(endpoint.launch)]) for endpoint in endpoints]

    def popularity(self, tokens: int) -> int:
        return self._lookup.popularity(tokens)
