"""Reports what this gateway has on each launch, for its etcd record and for the headroom metrics."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from infctl.domain.model import EndpointState, Role
from infctl.domain.request.events import OWN_BREAKS, Announce, Break, ErrorType
from infctl.domain.routing.moves.headroom import GroupUsage
from infctl.domain.routing.moves.slices import ASSUMED_RATE
from infctl.store.records.gateways import KV_FEED_LOST, GatewayProblem, LaunchLoad
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.health.pending_prefill import PendingPrefill
from infctl_daemon.gateway.metrics import CACHED_TOKENS, PREDICTED_TOKENS, PROMPT_TOKENS
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.prefix_index import PoolCosts
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.latency import LatencyStats, LatencyTracker

JUST_SENT_SECONDS = 1.0  # seconds for which a request without a token is not yet taken to be queued
_WORKER_ERRORS = (ErrorType.UNAVAILABLE, ErrorType.NOT_RECOVERABLE, ErrorType.POISON)
DECAY_SECONDS = 60.0  # seconds after which a request counts for a third
NEW_LAUNCH_SECONDS = 5.0  # in which we fetch and load its tokenizer, so that it is no fault to leave it out
MAX_LAUNCHES = 4096  # more than one gateway uses before their hits have decayed


class Hits(NamedTuple):
    """Sums of tokens, in which older requests count less."""

    prompt: float = 0.0
    predicted: float = 0.0
    cached: float = 0.0


class CacheHits:
    """Prefix cache hits by launch, as the router predicted and the engine reported them. Times are monotonic."""

    def __init__(self) -> None:
        self._launches: dict[str, tuple[float, Hits]] = {}

    def add(self, launch: str, prompt: int, predicted: int, cached: int, now: float) -> None:
        before = self.of(launch, now)
        self._launches.pop(launch, None)
        self._launches[launch] = now, Hits(before.prompt + prompt, before.predicted + predicted, before.cached + cached)
        if len(self._launches) > MAX_LAUNCHES:
            del self._launches[next(iter(self._launches))]

    def of(self, launch: str, now: float) -> Hits:
        updated_at, hits = self._launches.get(launch, (now, Hits()))
        weight = math.exp((updated_at - now) / DECAY_SECONDS)
        return Hits(hits.prompt * weight, hits.predicted * weight, hits.cached * weight)

    def recent(self, now: float) -> list[str]:
        """Return the launches that got a request in the last minute."""
        return [launch for launch, (updated_at, _) in self._launches.items() if now - updated_at < DECAY_SECONDS]


@dataclass(eq=False)
class LoadReport(StreamObserver):
    """Measures each launch's latency, failures and cache hits from the attempts that run on it."""

    context: GatewayContext
    table: RoutingTable
    registry: StreamRegistry
    prefills: PendingPrefill
    unpaired: Callable[[], set[str]]
    conversations: Conversations
    count_conversations_left: Callable[[str], int]  # on a draining launch
    latency: LatencyTracker = field(default_factory=LatencyTracker)
    hits: CacheHits = field(default_factory=CacheHits)
    attempts: RecentCounts[str] = field(default_factory=RecentCounts)
    failures: RecentCounts[str] = field(default_factory=RecentCounts)
    served: RecentCounts[str] = field(default_factory=RecentCounts)
    probes: RecentCounts[str] = field(default_factory=RecentCounts)
    _avoided_since: dict[str, float] = field(default_factory=dict)

    def first_token(self, stream: Stream) -> None:
        self.latency.first_token(
            stream.attempt, stream.placement.launch, stream.seconds_since_dispatch(), self.context.now()
        )
        if not stream.caller.pin:
            self.served.add(stream.placement.launch, self.context.now())
        attempt = stream.attempt
        choice = stream.placement.routing
        if attempt is not None and not attempt.base and choice is not None:  # a replay's hits are not recorded
            self.context.metrics.count(PROMPT_TOKENS, by=choice.tokens)
            self.context.metrics.count(PREDICTED_TOKENS, by=choice.cached)
            self.context.metrics.count(CACHED_TOKENS, by=stream.job.cached)
            if (record := self.table.of_group(choice.group)) is not None:
                self.hits.add(record.launch, choice.tokens, choice.cached, stream.job.cached, self.context.now())

    def attempt_ended(self, attempt: Attempt) -> None:
        self.latency.ended(attempt, attempt.launch, attempt.upstream.frames.count, self.context.now())

    def load_changed(self, launch: str, count: int, *, freed: bool) -> None:
        if freed:  # unlike `attempt_ended`, also for the prefill half of an attempt
            self.attempts.add(launch, self.context.now())

    def announced(self, stream: Stream, event: Announce) -> None:
        """Count a failure of the worker. A full queue, a bad request, a planned move and our own trouble are none."""
        if stream.state.cause in OWN_BREAKS or self.table.health_of(event.launch).is_unreachable:
            return
        migrated = event.kind == "stream.migrating" and event.cause != Break.OVERLOADED
        if event.launch and (migrated or (event.kind == "stream.failed" and event.cause in _WORKER_ERRORS)):
            self.failures.add(event.launch, self.context.now())
            self.context.record_problem(event.launch, event.cause)

    def list_problems(self) -> list[GatewayProblem]:
        problems = []
        for name in sorted(self.context.problems.totals(self.context.now())):
            launch, _, kind = name.partition(" ")
            is_over = kind != KV_FEED_LOST or launch in self.table.prefixes.followed
            problems.append(GatewayProblem(kind=kind, launch=launch, is_over=is_over))
        return problems

    def list_avoided(self) -> dict[str, str]:
        """Return the launches that their daemons call ready but we do not, with the reason."""
        ready = {endpoint.launch for endpoint in self.table.endpoints() if endpoint.state is EndpointState.READY}
        quarantined = self.table.quarantined()
        now = self.context.now()
        self._avoided_since = {
            record.launch: self._avoided_since.get(record.launch, now)
            for record in self.table.records()
            if record.state == EndpointState.READY and record.launch not in ready
        }
        return {
            launch: quarantined.get(launch, "its requests failed, or the gateway lacks its tokenizer or its CA")
            for launch, since in self._avoided_since.items()
            if launch in quarantined or now - since >= NEW_LAUNCH_SECONDS
        }

    def loads(self) -> dict[str, LaunchLoad]:
        """Return our streams, their tokens and the latency, by launch."""
        running = self.registry.received()
        now = self.context.now()
        latencies = self.latency.latencies(running, now)
        loads: dict[str, LaunchLoad] = {}
        attempts = self.attempts.totals(now)
        failures = self.failures.totals(now)
        served = self.served.totals(now)
        probes = self.probes.totals(now)
        unpaired = self.unpaired()
        stragglers = self.table.speeds.stragglers()
        reserved = self.registry.reserved
        contexts = self.conversations.count_tokens()
        turns = self.conversations.count_waiting()
        unsliced = [
            launch for launch, replicas in self.table.prefixes.items() if any(each.keeps_no_slices for each in replicas)
        ]
        others = (*unpaired, *unsliced, *stragglers, *reserved, *contexts, *self.conversations.leaving)
        recent = filter(self.table.record, (*self.hits.recent(now), *attempts, *others))
        for launch in {**running, **latencies, **dict.fromkeys(recent)}:
            streams = [attempt.stream for attempt in self.registry.attempts_on(launch)]
            waits = [
                attempt.stream.seconds_since_dispatch()
                for attempt in self.registry.attempts_on(launch)
                if attempt.silent
            ]
            latency = latencies.get(launch, LatencyStats())
            rate, kv_tokens = self.prefills.stats(launch)
            hits = self.hits.of(launch, now)
            replicas = self.table.prefixes.get(launch)
            costs = replicas[0].costs if replicas else PoolCosts()
            loads[launch] = LaunchLoad(
                streams=len(streams),
                tokens=sum(len(stream.tokens) for stream in streams),
                oldest_at_ms=min((stream.started_ms for stream in streams), default=0.0),
                tokens_per_s=latency.tokens_per_s,
                ttft_ms=latency.ttft_ms,
                ttft_p95_ms=latency.ttft_p95_ms,
                itl_ms=latency.itl_ms,
                prefill_tokens_per_s=round(rate, 1) if rate else None,
                kv_tokens=kv_tokens,
                prompt_tokens=round(hits.prompt),
                predicted_tokens=round(hits.predicted),
                cached_tokens=round(hits.cached),
                attempts=attempts[launch],
                failures=min(failures[launch], attempts[launch]),
                waiting=len(waits),
                just_sent=sum(seconds < JUST_SENT_SECONDS for seconds in waits),
                served=served[launch],
                probes=probes[launch],
                kv_usage=self.prefills.kv_usage.get(launch),
                unpaired=int(launch in unpaired),
                slowdown=stragglers.get(launch),
                preparing=reserved[launch],
                move_seconds=self._estimate_move(launch, rate or ASSUMED_RATE),
                conversations=self.count_conversations_left(launch),
                context_tokens=contexts[launch],
                waiting_for_turn=turns[launch],
                first_token_cost=costs.curve.first,
                depth_cost=costs.curve.slope,
                load_tokens_per_s=round(costs.load_rate),
                keeps_no_slices=launch in unsliced,
            )
        return loads

    def _estimate_move(self, launch: str, own_rate: float) -> float:
        """Return the seconds in which the ready groups would prefill our streams of a draining launch."""
        record = self.table.record(launch)
        if record is None or record.state != EndpointState.DRAINING:
            return 0.0
        total_rate = sum(
            replica.rate or own_rate
            for endpoint in self.table.endpoints()
            if endpoint.model == record.model and endpoint.state is EndpointState.READY
            if endpoint.role is not Role.DECODE
            for replica in self.table.prefixes[endpoint.launch]
        )
        return round(self.registry.context_tokens(launch) / (total_rate or own_rate), 1)

    def usage(self) -> Iterator[GroupUsage]:
        """Yield the load of all gateways on each ready group, assuming that their streams are as long as ours."""
        contexts = self.conversations.count_tokens()
        for endpoint in self.table.endpoints():
            if endpoint.state is EndpointState.READY and endpoint.role is not Role.PREFILL:
                launch = endpoint.launch
                own_streams = len(self.registry.attempts_on(launch))
                streams = max(own_streams, self.table.cluster_load.load.get(launch, 0))
                tokens = self.registry.context_tokens(launch) * streams // own_streams if own_streams else 0
                rate, _ = self.prefills.stats(launch)
                cache_tokens = sum(replica.cache_tokens for replica in self.table.prefixes[launch])
                yield GroupUsage(
                    endpoint.model, streams, tokens, endpoint.max_running, rate, contexts[launch], cache_tokens
                )
