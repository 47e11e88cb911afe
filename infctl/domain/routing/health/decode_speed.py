"""Compares a worker's decode speed with that of its peers. Pure.

A decode step costs a fixed time, plus some for each request and each context token. So at twice the load it takes at
most twice as long. Invariant: a worker is slow only by the factor that its load cannot explain.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from infctl.domain.request.replay import Sampling

SLOW = 1.5  # a lower factor may be noise
RECOVERED = 1.25  # halfway back, so that the verdict does not flap
SLOW_WITH_BATCH = 2.0  # from here on requests are better off at the peers, even if only the batch is to blame
LIKE_LOAD = 1.5  # two loads within this factor are alike
FIXED_COST_TOKENS = 4096  # a step's fixed time is at least that of attending to so many tokens
MIN_SLOW_SAMPLES = 2  # one pause, such as a compile, falls into one sample
MIN_SLOW_SECONDS = 0.5  # of decoding: ten steps or more
LASTING_SECONDS = 10.0  # outlasts a compile or a burst of prefills
FIRST_RETRY_SECONDS = 10.0  # a passing slowdown is over by then
MAX_RETRY_SECONDS = 160.0  # a repaired worker is used again within three minutes
MIN_GAIN_SECONDS = 1.0  # a client would not notice less
PREFILL_WEIGHT = 2.0  # a replay's prefill also pauses the streams of its new worker


@dataclass(frozen=True, slots=True)
class SpeedSample:
    """The means of one scheduler's decode steps between two polls."""

    steps: float
    step_seconds: float
    tokens_per_step: float  # of one stream; above 1 with speculative decoding
    batch_size: float
    context_tokens: float  # of the whole batch

    @property
    def token_seconds(self) -> float:
        return self.step_seconds / self.tokens_per_step

    @property
    def load_bucket(self) -> tuple[int, int]:
        return round(self.batch_size).bit_length(), int(self.context_tokens / FIXED_COST_TOKENS).bit_length()

    def load_over(self, other: SpeedSample) -> float:
        """Return how many times as long as `other` a step may take because of its load; at least 1."""
        context_ratio = (self.context_tokens + FIXED_COST_TOKENS) / (other.context_tokens + FIXED_COST_TOKENS)
        return max(1.0, self.batch_size / other.batch_size, context_ratio)


@dataclass(frozen=True, slots=True, order=True)
class Comparison:
    """`factor_with_batch` does not excuse a larger batch, only longer contexts."""

    factor: float
    is_like_load: bool
    factor_with_batch: float


def is_slowed_by_batch(at_like_load: Comparison, at_present_load: Comparison) -> bool:
    return at_like_load.factor < SLOW and at_present_load.factor_with_batch >= SLOW_WITH_BATCH


def compare_with_peers(sample: SpeedSample, peers: Iterable[Collection[SpeedSample]]) -> Comparison | None:
    """Compare with the median peer, each at its nearest load. Return None if there are no peers."""
    comparisons = []
    for peer_samples in peers:
        peer = min(peer_samples, key=lambda other: sample.load_over(other) * other.load_over(sample))
        # Speculation makes steps longer, and rejected drafts make tokens slower. A slow worker shows both.
        ratio = min(sample.step_seconds / peer.step_seconds, sample.token_seconds / peer.token_seconds)
        extra_load = sample.load_over(peer)
        is_like_load = max(extra_load, peer.load_over(sample)) <= LIKE_LOAD
        context_tokens = sample.context_tokens * peer.batch_size / sample.batch_size
        at_peer_batch = replace(sample, batch_size=peer.batch_size, context_tokens=context_tokens)
        comparisons.append(Comparison(ratio / extra_load, is_like_load, ratio / at_peer_batch.load_over(peer)))
    if not comparisons:
        return None
    return sorted(comparisons)[len(comparisons) // 2]


@dataclass(frozen=True, slots=True)
class Slowness:
    """A worker's slow samples since its last normal one. `factor` and `step_seconds` are those of the latest."""

    first_at: float
    last_at: float = 0.0
    factor: float = 1.0
    step_seconds: float = 0.0
    samples: int = 0
    decode_seconds: float = 0.0
    retry_seconds: float = FIRST_RETRY_SECONDS  # after `last_at`, routing tries the worker again

    @property
    def is_confirmed(self) -> bool:
        return self.samples >= MIN_SLOW_SAMPLES and self.decode_seconds >= MIN_SLOW_SECONDS

    @property
    def is_lasting(self) -> bool:
        return self.is_confirmed and self.last_at - self.first_at >= LASTING_SECONDS

    def add_sample(self, sample: SpeedSample, factor: float, now: float) -> Slowness:
        retry_seconds = self.retry_seconds
        if self.is_confirmed and now - self.last_at >= retry_seconds:
            retry_seconds = min(2 * retry_seconds, MAX_RETRY_SECONDS)
        return replace(
            self,
            first_at=self.first_at if self.is_confirmed else now,
            last_at=now,
            factor=factor,
            step_seconds=sample.step_seconds,
            samples=self.samples + 1,
            decode_seconds=self.decode_seconds + sample.steps * sample.step_seconds,
            retry_seconds=retry_seconds,
        )

    def is_ended_by(self, sample: SpeedSample, comparison: Comparison) -> bool:
        """Return whether the worker is normal again. A load unlike its peers' may only hide that it is slow."""
        if not self.is_confirmed:
            return comparison.factor < SLOW
        has_sped_up = sample.step_seconds * RECOVERED < self.step_seconds
        return comparison.factor < RECOVERED and (comparison.is_like_load or has_sped_up)


def is_worth_moving(sampling: Sampling, generated: int, *, saved_per_token: float, prefill_seconds: float) -> bool:
    """Return whether a stream would end clearly sooner on a faster worker, in spite of the prefill there."""
    expected_length = sampling.max_new
    if not sampling.ignore_eos:  # most answers end far below their limit, so assume that this one is halfway
        expected_length = min(sampling.max_new, max(sampling.min_new, 2 * generated))
    saved_seconds = (expected_length - generated) * saved_per_token
    return saved_seconds >= PREFILL_WEIGHT * prefill_seconds + MIN_GAIN_SECONDS
