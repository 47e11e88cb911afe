"""Clients, a gateway and engines in virtual time, around the real planner, routing policy and load statistics.

An engine prefills before it decodes, its steps slow down with the batch, and it caches whole conversations. Requests
have the sizes of production: an agent's step on 120,000 cached tokens, a chat of 6,900, or 30,000 tokens of reasoning.
"""

import heapq
import itertools
import math
from collections import OrderedDict, deque
from dataclasses import dataclass, replace
from functools import partial

from infctl.domain.model import Endpoint
from infctl.domain.operations.planner.cluster import Load
from infctl.domain.routing.health.circuit_breaker import CircuitBreaker
from infctl.domain.routing.health.decode_speed import SLOW
from infctl.domain.routing.policies.cache_aware import CacheState, cache_aware
from infctl.domain.routing.selection import NoRoute, choose
from infctl.domain.routing.trial import PROBED_GROUPS, TrafficShare, is_probe_due
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.telemetry.latency import LatencyTracker
from infctl_daemon.gateway.telemetry.load_report import CacheHits
from tests.support.fakes.model_cluster import TICK

SLOTS = 32
PREFILL_RATE = 20_000.0
STEP_SECONDS = 0.025  # with one stream; a full batch takes twice as long
CACHE_TOKENS = 8_000_000


@dataclass(frozen=True)
class Workload:
    """A conversation starts with about `prompt` tokens, after `shared` ones that all have. `rate` is for one group."""

    prompt: int
    spread: float
    output: int
    rate: float
    turns: int = 1
    added: int = 0
    shared: int = 0


WORKLOADS = {
    "agent": Workload(120_000, 0.87, 250, 0.8, turns=60, added=870),
    "chat": Workload(6_900, 1.08, 340, 0.7, turns=3, added=300),
    "reasoning": Workload(200, 0.5, 30_000, 0.017),
    "shared prompt": Workload(100, 0.5, 300, 0.8, shared=8_000),
}


@dataclass(frozen=True)
class Defect:
    slowdown: float = 1.0
    failure_rate: float = 0.0
    spares_probes: bool = False  # only clients' requests show it


@dataclass(eq=False)
class Request:
    conversation: int  # 0: a probe
    tokens: int
    output: int
    shared: int = 0
    sent_at: float = 0.0
    cached: int = 0
    first_step: float = 0.0
    launch: str = ""  # while it runs


class Engine:
    def __init__(self, gateway, group, launch, defect):
        self.gateway = gateway
        self.defect = defect
        self.launch = launch
        self.endpoint = Endpoint(
            group.name, group.pool, 1, launch, "", "", "", "", 10**6, 0, SLOTS, SLOTS, template_hash=group.template_hash
        )
        self.breaker = CircuitBreaker()
        self.now = gateway.cluster.now
        self.queue = deque()
        self.queued_tokens = 0
        self.prefill_ends = None
        self.batch = []  # a heap of (last step, order, request)
        self.steps = 0.0
        self.cache = OrderedDict()
        self.cache_tokens = 0
        self.probed_at = -math.inf
        self.is_probing = False

    def cached(self, request):
        return min(request.tokens, self.cache.get(request.conversation, request.shared if self.cache else 0))

    def submit(self, request):
        request.sent_at = self.now
        request.launch = self.launch
        request.cached = self.cached(request)
        self.queue.append(request)
        self.queued_tokens += request.tokens - request.cached
        if request.conversation:
            self.cache_tokens += request.tokens + request.output - self.cache.pop(request.conversation, 0)
            self.cache[request.conversation] = request.tokens + request.output
            while self.cache_tokens > CACHE_TOKENS:
                self.cache_tokens -= self.cache.popitem(last=False)[1]

    def advance(self, until):
        while self.now < until:
            if self.queue and len(self.batch) < SLOTS:
                self._prefill(until)
            elif self.batch:
                self._decode(until)
            else:
                self.now = until

    def _prefill(self, until):
        request = self.queue[0]
        uncached = request.tokens - request.cached
        if self.prefill_ends is None:
            self.prefill_ends = self.now + (0.02 + uncached / PREFILL_RATE) * self.defect.slowdown
        self.now = min(until, self.prefill_ends)
        if self.now == self.prefill_ends:
            self.prefill_ends = None
            self.queue.popleft()
            self.queued_tokens -= uncached
            request.first_step = self.steps
            heapq.heappush(self.batch, (self.steps + request.output - 1, next(self.gateway.numbers), request))
            self.gateway.first_token(self, request)

    def _decode(self, until):
        step = STEP_SECONDS * (1 + len(self.batch) / SLOTS) * self.defect.slowdown
        ends_at = self.now + (self.batch[0][0] - self.steps) * step
        if ends_at > until:
            self.steps += (until - self.now) / step
            self.now = until
        else:
            self.now = ends_at
            self.steps, _, request = heapq.heappop(self.batch)
            self.gateway.ended(self, request)

    def received(self):
        return {request: 1 + int(self.steps - request.first_step) for _, _, request in self.batch}


class _Prompt:
    stream_seconds = 10.0

    def __init__(self, request, engines):
        self.tokens = request.tokens
        self.request = request
        self.engines = engines

    def states(self, endpoints):
        return [self._state(self.engines[endpoint.launch]) for endpoint in endpoints]

    def _state(self, engine):
        """A slow engine is known from the start. As in a gateway, that does not count while it is on trial."""
        slowdown = engine.defect.slowdown
        share = engine.gateway.share
        is_on_trial = share and share.template_hash == engine.endpoint.template_hash
        delay = self.request.output * STEP_SECONDS * (slowdown - 1) if slowdown >= SLOW and not is_on_trial else 0.0
        return CacheState(
            engine.cached(self.request), engine.queued_tokens, PREFILL_RATE / slowdown, decode_delay=delay
        )

    def popularity(self, tokens):
        return 32 if tokens <= self.request.shared else 1


class VirtualGateway:
    """Sends `rate(now)` requests a second to the pool `chat` of a `ModelCluster`, and reports its load."""

    def __init__(self, cluster, random, workload, rate, defect_of=lambda group: Defect()):
        self.cluster = cluster
        self.random = random
        self.workload = workload
        self.rate = rate
        self.defect_of = defect_of
        self.numbers = itertools.count(1)
        self.engines = {}
        self.conversations = {}
        self.share = None
        self.latency = LatencyTracker()
        self.hits = CacheHits()
        self.counts = {name: RecentCounts() for name in ("attempts", "failures", "served", "probes")}
        self.refused = 0
        self.loads = {}
        cluster.load = lambda group: self.loads.get(group.name, Load())

    def tick(self):
        """Serve for `TICK` seconds, then let the controller and the daemons take a step."""
        now = self.cluster.now
        end = now + TICK
        refused_before = self.refused
        self._follow_cluster()
        self._probe(now)
        while (rate := self.rate(now)) and (now := now + self.random.expovariate(rate)) < end:
            if request := self._next_request(rate):
                self._route(request, now)
        self._report(end)
        pools = self.cluster.pools
        pools["chat"] = replace(pools["chat"], is_probed=True, refused_per_s=(self.refused - refused_before) / TICK)
        self.cluster.run(TICK)

    def first_token(self, engine, request):
        self.latency.first_token(request, engine.launch, engine.now - request.sent_at, engine.now)
        self.hits.add(engine.launch, request.tokens, request.cached, request.cached, engine.now)
        engine.breaker = engine.breaker.after_first_token()
        if request.conversation:
            self.counts["served"].add(engine.launch, engine.now)

    def ended(self, engine, request):
        request.launch = ""
        self.latency.ended(request, engine.launch, request.output, engine.now)
        self.counts["attempts"].add(engine.launch, engine.now)
        if engine.breaker.failures or engine.breaker.rests:
            engine.breaker = CircuitBreaker()
        if not request.conversation:
            self.counts["probes"].add(engine.launch, engine.now)
            engine.is_probing = False

    def _follow_cluster(self):
        ready = {group.name: group for group in self.cluster.ready() if group.pool == "chat"}
        gone = [engine for engine in self.engines.values() if ready.pop(engine.endpoint.group, None) is None]
        for group in ready.values():
            launch = f"{group.name}.{next(self.numbers)}"
            self.engines[launch] = Engine(self, group, launch, self.defect_of(group))
        for engine in gone:
            del self.engines[engine.launch]
            for request, tokens in engine.received().items():
                if request.output - tokens > 3000:  # the others end before the drain hands them over
                    replay = replace(request, tokens=request.tokens + tokens, output=request.output - tokens)
                    self._route(replay, self.cluster.now)
        status = self.cluster.status
        self.share = (self.share or TrafficShare(status.target)) if status.on_trial else None

    def _next_request(self, rate):
        workload = self.workload
        user = self.random.randrange(1 + int(rate * 30))  # each takes a turn every 30 s
        last = self.conversations.get(user)
        if last and workload.turns > 1 and last.launch in self.engines:
            return None  # the user still waits for an answer
        output = 2 + int(workload.output * self.random.uniform(0.3, 1.7))
        if last is None or self.random.random() < 1 / workload.turns:
            tokens = min(918_000, int(workload.prompt * self.random.lognormvariate(0, workload.spread)))
            request = Request(next(self.numbers), workload.shared + tokens, output, workload.shared)
        else:
            request = Request(last.conversation, last.tokens + last.output + workload.added, output)
        self.conversations[user] = request
        return request

    def _route(self, request, now):
        engines = list(self.engines.values())
        load = {}
        for engine in engines:
            engine.advance(now)
            load[engine.launch] = len(engine.queue) + len(engine.batch)
        prompt = _Prompt(request, self.engines)
        by_cache = partial(cache_aware, prompt)

        def with_share(endpoints, load):
            return self.share.choose(by_cache(endpoints, load), by_cache, endpoints, load, prompt, now)

        policy = with_share if self.share else by_cache
        while engines:
            allowed = [engine for engine in engines if engine.breaker.allows(now)] or engines
            endpoint = choose([engine.endpoint for engine in allowed], load, policy=policy)
            if isinstance(endpoint, NoRoute):
                break
            if self._send(self.engines[endpoint.launch], request, now):
                return
            engines.remove(self.engines[endpoint.launch])
            policy = by_cache
        self.refused += 1

    def _send(self, engine, request, now):
        engine.breaker = engine.breaker.sent(now)
        may_fail = request.conversation or not engine.defect.spares_probes
        if may_fail and self.random.random() < engine.defect.failure_rate:
            engine.breaker = engine.breaker.failed(now)
            self.counts["attempts"].add(engine.launch, now)
            self.counts["failures"].add(engine.launch, now)
            return False
        engine.submit(request)
        return True

    def _probe(self, now):
        """At most one probe in a tick, which is slower than a gateway sends them."""
        engines = self.engines.values()
        new = [engine for engine in engines if self.share and engine.endpoint.template_hash == self.share.template_hash]
        old = [engine for engine in engines if new and engine not in new]
        for engine in new[-PROBED_GROUPS:] + old[-PROBED_GROUPS:]:
            load = self.loads.get(engine.endpoint.group, Load())
            elapsed = now - engine.probed_at
            due = is_probe_due(served=load.served, probes=load.probes, failures=load.failures, since_last_probe=elapsed)
            if due and not engine.is_probing and load.streams < SLOTS:
                engine.probed_at = now
                engine.is_probing = self._send(engine, Request(0, 20, 16), now)

    def _report(self, now):
        for engine in self.engines.values():
            engine.advance(now)
        running = {launch: engine.received() for launch, engine in self.engines.items()}
        latencies = self.latency.latencies(running, now)
        totals = {name: counts.totals(now) for name, counts in self.counts.items()}
        self.loads = {}
        for launch, engine in self.engines.items():
            hits = self.hits.of(launch, now)
            latency = latencies.get(launch)
            streams = len(engine.batch) + len(engine.queue)
            self.loads[engine.endpoint.group] = Load(
                streams=streams,
                tokens=sum(running[launch].values()),
                waiting=len(engine.queue),
                just_sent=sum(now - request.sent_at < 1 for request in engine.queue),
                prompt_tokens=round(hits.prompt),
                cached_tokens=round(hits.cached),
                ttft_ms=latency and latency.ttft_ms,
                itl_ms=latency and latency.itl_ms,
                prefill_tokens_per_s=PREFILL_RATE / engine.defect.slowdown if streams else None,
                **{name: counts[launch] for name, counts in totals.items()},
            )
