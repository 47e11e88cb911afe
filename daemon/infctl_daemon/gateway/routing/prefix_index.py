"""The prefix index: for each replica of each launch, what it has cached and how much prefill is waiting for it.

An attention rank counts as a replica. Entries belong to a launch, and so to one revision, and end with it.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from infctl.domain.model import Endpoint
from infctl.domain.request.prefill import MIN_SAMPLE_TOKENS, PrefillRate
from infctl.domain.routing.cache.conversation_table import Place
from infctl.domain.routing.cache.prefix import BLOCK
from infctl.domain.routing.cache.prefix_cache import PrefixCache
from infctl.domain.routing.cache.prefix_holds import PrefixHolds
from infctl.domain.routing.policies.cache_aware import ASSUMED_RATE
from infctl.domain.routing.queues.slots import has_prefill_backlog, is_short_of_kv
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_engine.cost_curve import CostCurve

LOAD_TTL_SECONDS = 3.0  # a launch is polled only while we have streams on it
SAME_TOKENS = 0.1  # canaries, and pages that the index has rounded, make a small difference
MAX_MISSED_SLICES = 4  # two contexts have given up; one may have met evictions
RETRY_SLICES_SECONDS = 60.0  # the cache may only have been full, and a try wastes three rounds


@dataclass(eq=False, slots=True)
class Prefill:
    """A prompt without a first token. Of its `uncached` tokens, later prompts wait for `shared` too."""

    blocks: list[int]
    space: int
    cached: int
    uncached: int
    shared: int = 0


@dataclass(eq=False, slots=True)
class PoolCosts:
    """What a pool's engines need to compute a context, and the tokens a second that they load; 0: not measured."""

    curve: CostCurve = field(default_factory=CostCurve)
    load_rate: float = 0.0


@dataclass(eq=False, slots=True)
class Replica:
    """One prefix cache. `endpoint` stands for it where a policy chooses among the replicas of a group.

    Of our requests, `running` are on it. Of its `kv_tokens` they need the prompt blocks in `holds`, and up to
    `reserved` more. `waiting` of them have no first token yet and need `pending` tokens of prefill. With its host
    tier it can keep `cache_tokens`; 0 if that is unknown, or the engine has shared storage.
    """

    number: int
    endpoint: Endpoint
    launch: str = ""
    salt: str = ""  # the endpoint's `cache_salt`
    cache: PrefixCache = field(default_factory=PrefixCache)
    holds: PrefixHolds = field(default_factory=PrefixHolds)
    running: int = 0
    pending: int = 0
    reserved: int = 0
    backlog: int = 0  # tokens that are to be prefilled in slices; short requests go in between
    replays: int = 0  # the streams among them that have lost their worker
    sliced_prompts: int = 0  # the new requests among them
    kv_tokens: int = 0
    cache_tokens: int = 0
    rate: float | None = None
    pool_rates: dict[str, float] = field(default_factory=dict)  # the latest of any replica, by pool
    costs: PoolCosts = field(default_factory=PoolCosts)
    missed_slices: int = 0  # in a row, that did not find the slice before them
    missed_at: float = 0.0
    polled_at: float = 0.0
    _prefilled_tokens: int = 0  # of our requests, since the counters were `_sampled_counters`
    _prefilled_depths: float = 0.0
    _sampled_counters: tuple[float, float] | None = None
    _prefills: set[Prefill] = field(default_factory=set)
    _prefill_rate: PrefillRate = field(default_factory=PrefillRate)
    _others_until: float = 0.0  # when the prefill that others had queued at the last poll is done
    _other_requests: int = 0  # at the last poll: other gateways' requests
    _used_tokens: int = 0  # at the last poll: the KV memory of all its requests

    @property
    def waiting(self) -> int:
        return len(self._prefills)

    @property
    def place(self) -> Place:
        return self.launch, self.number

    @property
    def expected_rate(self) -> float:
        """Its prefill rate, or else its pool's. An idle engine is not polled, so it may have no rate of its own."""
        return self.rate or self.pool_rates.get(self.endpoint.pool, ASSUMED_RATE)

    @property
    def keeps_no_slices(self) -> bool:
        return self.missed_slices >= MAX_MISSED_SLICES

    def is_worth_slicing(self, now: float) -> bool:
        return not self.keeps_no_slices or now - self.missed_at >= RETRY_SLICES_SECONDS

    def note_slice(self, now: float, *, has_missed: bool) -> None:
        self.missed_slices = self.missed_slices + 1 if has_missed else 0
        self.missed_at = now

    def rate_at(self, depth: float, seen_rate: float = 0.0, slowdown: float = 1.0) -> float:
        """Return the prefill rate after so many tokens; 0 if it is not known.

        A `seen_rate` includes the request's way. The engine's needs 1,024 tokens, and its first may include a compile.
        The pool's curve includes other requests' prefill, so the engine's own rate is a floor for the first token.
        """
        curve = self.costs.curve
        if curve.slope:
            return max(1 / slowdown, (self.rate or 0.0) * curve.first) / curve.seconds_per_token(depth)
        return max(seen_rate, self.rate or 0.0) / max(1.0, curve.guess_slowdown(depth))

    def note_prefilled(self, start: int, end: int) -> None:
        """Record the depth of a prefill. The engine counts its tokens and seconds, but not their depth."""
        self._prefilled_tokens += end - start
        self._prefilled_depths += (end - start) * (start + end) / 2

    def _sample_cost(self, tokens: float, seconds: float) -> None:
        """Use the engine's counters if they have grown by our own prompts alone."""
        if self._sampled_counters is not None:
            if self._prefilled_tokens < MIN_SAMPLE_TOKENS:
                return
            tokens_before, seconds_before = self._sampled_counters
            if math.isclose(tokens - tokens_before, self._prefilled_tokens, rel_tol=SAME_TOKENS):
                depth = self._prefilled_depths / self._prefilled_tokens
                self.costs.curve.add(tokens - tokens_before, depth, seconds - seconds_before)
        self._sampled_counters = tokens, seconds
        self._prefilled_tokens = 0
        self._prefilled_depths = 0.0

    @property
    def has_enough_to_slice(self) -> bool:
        """Whether another long prompt would only wait here. One in reserve keeps the engine busy."""
        return bool(self.replays) or self.sliced_prompts > 1

    def begin_prefill(self, prefill: Prefill) -> None:
        last = prefill.cached // BLOCK - 1
        for earlier in self._prefills:
            is_longer = earlier.space == prefill.space and 0 <= last < len(earlier.blocks)
            if is_longer and earlier.blocks[last] == prefill.blocks[last]:
                earlier.shared = max(earlier.shared, prefill.cached - earlier.cached)
        self._prefills.add(prefill)
        self.pending += prefill.uncached

    def end_prefill(self, prefill: Prefill) -> bool:
        """Return whether it was still waiting."""
        if prefill not in self._prefills:
            return False
        self._prefills.remove(prefill)
        self.pending -= prefill.uncached
        return True

    def count_requests(self, now: float) -> int:
        """Estimate all its running and waiting requests."""
        if now - self.polled_at > LOAD_TTL_SECONDS:
            return self.running
        return self.running + self._other_requests

    def has_memory_for(self, tokens: int, now: float) -> bool:
        """Check its free KV memory, if that is known."""
        is_known = self.kv_tokens and now - self.polled_at <= LOAD_TTL_SECONDS
        return not is_known or self._used_tokens + tokens <= self.kv_tokens

    def is_backlogged(self, gateways: int) -> bool:
        """Check whether more requests would only wait for prefill or memory, if so many gateways sent as many as we."""
        if not self.waiting:
            return False
        # A shared prefix is no backlog. Otherwise a burst would wait in the gateway while each replica computes its
        # copy, and the first one to finish would get all of it.
        backlog = self.pending - sum(prefill.shared for prefill in self._prefills)
        if has_prefill_backlog(waiting=self.waiting, tokens=backlog * gateways, rate=self.rate):
            return True
        decoding = self.running - self.waiting
        shared = self.holds.shared * BLOCK  # what our requests share, those of other gateways probably share too
        reserved = shared + (len(self.holds) * BLOCK - shared + self.reserved) * gateways
        return is_short_of_kv(waiting=self.waiting, decoding=decoding, reserved=reserved, kv_tokens=self.kv_tokens)

    def queued(self, now: float) -> float:
        """Estimate the tokens that wait for prefill."""
        if now < self._others_until and self.rate:
            return self.pending + (self._others_until - now) * self.rate
        return self.pending

    def observe(self, load: EngineLoad, now: float) -> None:
        counters = load.total_prefill_uncached_tokens or 0, (load.total_prefill_busy_us or 0) / 1e6
        self._prefill_rate = self._prefill_rate.after_poll(*counters)
        self._sample_cost(*counters)
        self.rate = self._prefill_rate.rate
        if self.rate:
            self.pool_rates[self.endpoint.pool] = self.rate
        self._other_requests = max(0, load.num_running_reqs + load.num_waiting_reqs - self.running)
        self.polled_at = now
        self._used_tokens = load.num_used_tokens
        # SGLang estimates its queue from its recent hit rate, so it may count our cached tokens too.
        own_tokens = self.pending + sum(prefill.cached for prefill in self._prefills)
        other_tokens = (load.num_waiting_uncached_tokens or 0) - own_tokens
        self._others_until = now + other_tokens / self.rate if self.rate else 0.0
        self.kv_tokens = load.max_total_num_tokens or self.kv_tokens
        self.cache.capacity = max(self.cache_tokens, load.max_total_num_tokens or 0) // BLOCK or self.cache.capacity


class PrefixIndex(dict[str, list[Replica]]):
    """The replicas by launch. `followed` are the launches whose KV events arrive."""

    def __init__(self) -> None:
        super().__init__()
        self.followed: set[str] = set()
        self._pool_rates: dict[str, float] = {}
        self._pool_costs: dict[str, PoolCosts] = {}

    def observe(self, launch: str, loads: Iterable[EngineLoad], now: float) -> None:
        """Take the prefill rates, queues and cache sizes from a launch's `/v1/loads`."""
        replicas = self.get(launch, [])
        for load in loads:
            if 0 <= (number := load.dp_rank or 0) < len(replicas):
                replicas[number].observe(load, now)

    def add(self, endpoint: Endpoint, replicas: int, salt: str, kv_tokens: int = 0, cache_tokens: int = 0) -> None:
        launch = endpoint.launch
        if launch not in self:
            self[launch] = [Replica(n, _make_replica_endpoint(endpoint, n, replicas), launch) for n in range(replicas)]
        for replica in self[launch]:
            replica.salt = salt
            replica.pool_rates = self._pool_rates
            replica.costs = self._pool_costs.setdefault(endpoint.pool, PoolCosts())
            replica.cache_tokens = cache_tokens
            replica.kv_tokens = kv_tokens or replica.kv_tokens


def _make_replica_endpoint(endpoint: Endpoint, number: int, replicas: int) -> Endpoint:
    return replace(
        endpoint,
        group=f"{endpoint.group}/{number}",
        launch=str(number),
        max_running=max(1, endpoint.max_running // replicas),
        max_queued=max(1, endpoint.max_queued // replicas),
    )
