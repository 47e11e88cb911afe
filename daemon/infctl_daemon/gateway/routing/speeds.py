"""Each launch's decode speed, from the step counters that its engine reports in `/v1/loads`.

The engine times its own steps, so neither the network nor `--stream-interval` affects them. One poll costs the same in
a pool of any size.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from infctl.domain.routing.health.decode_speed import (
    FIRST_RETRY_SECONDS,
    SLOW,
    Slowness,
    SpeedSample,
    compare_with_peers,
    is_slowed_by_batch,
)
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.routing.engine_load import EngineLoad

MIN_STEPS = 2  # a single step may have begun before the sample
MAX_SAMPLE_SECONDS = 10.0  # of a longer span we do not know the context lengths
MIN_DECODE_SHARE = 0.25  # of the steps' time; if prefills may have taken more of it, the rest is too uncertain
MAX_PEERS = 5  # enough for a median that two slow peers do not move
MAX_SAMPLES = 12  # for each launch
STRAGGLER_TTL_SECONDS = 600.0  # without a sample that confirms it or ends it


class _Counters(NamedTuple):
    """One scheduler's totals, or their growth between two polls."""

    steps: float = 0.0
    stream_steps: float = 0.0
    decode_seconds: float = 0.0
    stream_seconds: float = 0.0
    tokens: float = 0.0
    prefill_seconds: float = 0.0
    clock_seconds: float = 0.0

    def subtract(self, earlier: _Counters) -> _Counters:
        return _Counters(*(new - old for new, old in zip(self, earlier, strict=True)))


def _read_counters(load: EngineLoad) -> _Counters:
    prefill_seconds = (load.total_prefill_busy_us or 0) / 1e6
    match load.decode_moments:
        case [steps, stream_steps, step_us, _, stream_us, tokens, *_]:
            return _Counters(
                steps, stream_steps, step_us / 1e6, stream_us / 1e6, tokens, prefill_seconds, load.timestamp
            )
    return _Counters(prefill_seconds=prefill_seconds, clock_seconds=load.timestamp)


@dataclass(slots=True)
class _Worker:
    """`counters` (by rank) and `context_length` are those at the start of the next sample."""

    pool_role: tuple[str, str]
    counters: list[_Counters] = field(default_factory=list)
    context_length: float = 0.0
    samples: dict[tuple[int, int], SpeedSample] = field(default_factory=dict)  # by load, the newest last
    measured_at: float = 0.0


class DecodeSpeeds:
    """Routing reads three dicts by launch. A launch without traffic leaves them, so that it is tried again.

    `token_seconds`: the time between two tokens of one stream, at the launch's recent load and with any slowdown.
    `slowdown`: how many times slower it is than its peers at a like load; absent unless it is clearly slower. It
    falls as far as 1 if larger batches slow them down too, so that a slow worker is still used in a busy pool.
    `batch_slowdown`: the same against the peers at their present, smaller batches. It blames nobody, but evens out the
    load, which also makes a fair comparison possible.
    """

    def __init__(self) -> None:
        self.token_seconds: dict[str, float] = {}
        self.slowdown: dict[str, float] = {}
        self.batch_slowdown: dict[str, float] = {}
        self._workers: dict[str, _Worker] = {}
        self._peers: dict[tuple[str, str], dict[str, _Worker]] = {}  # those with samples, the newest last
        self._slowness: dict[str, Slowness] = {}

    def stragglers(self) -> dict[str, float]:
        """Return the slowdown of the launches that stay slow, also while routing tries them again."""
        return {launch: round(slowness.factor, 1) for launch, slowness in self._slowness.items() if slowness.is_lasting}

    def needs_sample(self, launch: str) -> bool:
        """Return whether the launch's speed is unknown or in doubt."""
        slowness = self._slowness.get(launch)
        return launch not in self.token_seconds or (slowness is not None and not slowness.is_confirmed)

    def is_missing_peer(self, record: EndpointRecord) -> bool:
        """Return whether this launch has no sample, while others of its pool have too few peers to compare with."""
        peers = self._peers.get((record.pool, record.role), {})
        return 0 < len(peers) <= MAX_PEERS and record.launch not in peers

    def observe_load(
        self, record: EndpointRecord, loads: Sequence[EngineLoad], context_length: float, now: float
    ) -> None:
        """Take in a poll. `context_length` is the mean of our streams on the launch, 0 if there are none."""
        worker = self._workers.setdefault(record.launch, _Worker((record.pool, record.role)))
        counters = [_read_counters(load) for load in loads]
        growth = counters
        if len(worker.counters) == len(counters):
            growth = [new.subtract(old) for new, old in zip(counters, worker.counters, strict=True)]
        busiest = max(growth, key=lambda rank: rank.stream_seconds)
        is_recent = growth is not counters and busiest.clock_seconds <= MAX_SAMPLE_SECONDS
        if is_recent and 0 < busiest.steps < MIN_STEPS:
            return

        # The engine sees the streams of all gateways, but counts a prefix that they share only once.
        engine_lengths = [load.num_used_tokens / load.num_running_reqs for load in loads if load.num_running_reqs]
        previous_length = worker.context_length
        worker.context_length = max([context_length, *engine_lengths])
        worker.counters = counters
        if busiest.steps < MIN_STEPS or min(busiest.stream_steps, busiest.decode_seconds, busiest.tokens) <= 0:
            return
        batch_size = busiest.stream_steps / busiest.steps
        sample = SpeedSample(
            steps=busiest.steps,
            step_seconds=busiest.decode_seconds / busiest.steps,
            tokens_per_step=busiest.tokens / busiest.stream_steps,
            batch_size=batch_size,
            context_tokens=batch_size * min(previous_length, worker.context_length) if is_recent else 0.0,
        )
        self._store_sample(record.launch, sample)
        if not is_recent or not context_length:
            self._update_slowdown(record.launch, sample, now, is_load_known=False)
            return

        # Doubts favour the worker that is judged: it gets the longer context, and its steps lose any time in which they
        # may have waited for a prefill, as with overlap scheduling or beside another attention rank.
        prefill_seconds = busiest.prefill_seconds
        if record.attention_ranks > 1:
            prefill_seconds = sum(rank.prefill_seconds for rank in growth)
        decode_share = min(1.0, (busiest.clock_seconds - prefill_seconds) / busiest.decode_seconds)
        if decode_share < MIN_DECODE_SHARE:
            return
        context_tokens = batch_size * max(previous_length, worker.context_length)
        sample = replace(sample, step_seconds=sample.step_seconds * decode_share, context_tokens=context_tokens)
        self._update_slowdown(record.launch, sample, now, is_load_known=True)
        self.token_seconds[record.launch] = sample.token_seconds
        worker.measured_at = now

    def expire(self, now: float) -> None:
        """Drop the speeds that no recent sample supports. The samples stay, for comparison."""
        for launch, slowness in list(self._slowness.items()):
            if now - slowness.last_at >= slowness.retry_seconds:
                self.slowdown.pop(launch, None)
            if now - slowness.last_at >= STRAGGLER_TTL_SECONDS:
                del self._slowness[launch]
        for launch in list(self.token_seconds):
            if launch not in self.slowdown and now - self._workers[launch].measured_at >= FIRST_RETRY_SECONDS:
                del self.token_seconds[launch]
                self.batch_slowdown.pop(launch, None)

    def forget(self, launch: str) -> None:
        if (worker := self._workers.pop(launch, None)) is None:
            return
        peers = self._peers.get(worker.pool_role, {})
        for by_launch in (self.token_seconds, self.slowdown, self.batch_slowdown, self._slowness, peers):
            by_launch.pop(launch, None)
        if not peers:
            self._peers.pop(worker.pool_role, None)

    def _store_sample(self, launch: str, sample: SpeedSample) -> None:
        worker = self._workers[launch]
        worker.samples.pop(sample.load_bucket, None)
        worker.samples[sample.load_bucket] = sample
        if len(worker.samples) > MAX_SAMPLES:
            del worker.samples[next(iter(worker.samples))]
        peers = self._peers.setdefault(worker.pool_role, {})
        peers.pop(launch, None)
        peers[launch] = worker

    def find_present_sample(self, launch: str) -> SpeedSample:
        """A launch that has not been measured lately is idle, so its smallest batch comes nearest."""
        samples = self._workers[launch].samples.values()
        return next(reversed(samples)) if launch in self.token_seconds else min(samples, key=attrgetter("batch_size"))

    def _update_slowdown(self, launch: str, sample: SpeedSample, now: float, *, is_load_known: bool) -> None:
        """Update the launch's slowdown. A sample at an unknown load can only end it."""
        others = (peer for peer in reversed(self._peers[self._workers[launch].pool_role]) if peer != launch)
        peers = list(islice(others, MAX_PEERS))
        comparison = compare_with_peers(sample, (self._workers[peer].samples.values() for peer in peers))
        present = compare_with_peers(sample, ([self.find_present_sample(peer)] for peer in peers))
        self.batch_slowdown.pop(launch, None)
        if is_load_known and comparison and present and is_slowed_by_batch(comparison, present):
            self.batch_slowdown[launch] = present.factor_with_batch
        slowness = self._slowness.get(launch) or Slowness(first_at=now)
        if comparison is None or slowness.is_ended_by(sample, comparison):
            self._slowness.pop(launch, None)
            self.slowdown.pop(launch, None)
        elif is_load_known and comparison.factor >= SLOW:
            slowness = slowness.add_sample(sample, comparison.factor, now)
            self._slowness[launch] = slowness
            if slowness.is_confirmed:
                self.slowdown[launch] = slowness.factor
        if is_load_known and present and launch in self.slowdown:
            self.slowdown[launch] = min(slowness.factor, max(1.0, present.factor_with_batch))
