"""What the new and the old groups of a rollout have served in the last minute, and whether that is enough to judge."""

from collections.abc import Hashable, Iterable, Sequence
from math import ceil
from statistics import median

from infctl.domain.model import Role
from infctl.domain.operations.planner.cluster import Group, Load
from infctl.domain.operations.planner.timers import Timers
from infctl.domain.routing.trial import MIN_SAMPLES, PROBE_TOKENS

ENOUGH_REQUESTS = 20  # for a median that a few long prompts do not move
OF_FAIR_SHARE = 1 / 3  # of light traffic; chance and load balancing keep new groups from getting all of it
SIMILAR_LOAD = 0.8  # of the old groups' load; with much less, a slower template would look as fast
SMALL_BATCH = 4  # streams, which decode about as fast as one
LOAD_TIMEOUT = 600.0  # for a similar load, or for a rare request; neither may ever come, and the rollout must go on
BASELINE_TIMEOUT = 30.0
SAMPLE_TIMEOUT = 60.0  # one window of the gateways' reports, so a longer wait would bring no more samples


class Sample:
    """The load of the ready ones among some groups. A request on a pair counts once, but either half can fail it."""

    def __init__(self, groups: Iterable[Group]) -> None:
        self.groups = [group for group in groups if group.ready]
        self.decoders = [group for group in self.groups if group.role != Role.PREFILL]
        loads = [group.load for group in self.decoders]
        self.slots = sum(group.max_running for group in self.decoders)
        self.served = sum(load.served for load in loads)
        self.probes = sum(load.probes for load in loads)
        self.streams = sum(load.streams - load.waiting for load in loads)
        self.ended = sum(load.attempts for load in loads)
        self.requests = self.ended + self.streams
        self.failures = sum(group.load.failures for group in self.groups)
        self.uncached_tokens = sum(group.load.uncached_tokens for group in self.groups)
        self.itl_ms = _median([load.itl_ms for load in loads])
        self.ttft_ms = _median([load.ttft_ms for load in loads])
        self.prefill_rate = _median([load.prefill_tokens_per_s for load in loads])

    def per_group(self, total: float) -> float:
        return total / max(1, len(self.decoders))

    @property
    def failure_rate(self) -> float:
        # probes that succeed must not hide that clients' requests fail
        requests = self.requests - self.probes if self.served else self.requests
        return self.failures / max(1, self.failures, requests)

    def __str__(self) -> str:
        text = f"{self.served} requests, {self.probes} probes, {self.failures} failed, {self.streams} running"
        if self.ttft_ms:
            text += f", TTFT {self.ttft_ms:.0f} ms"
        if self.itl_ms:
            text += f", ITL {self.itl_ms:.0f} ms"
        return text


def _median(values: Sequence[float | None]) -> float:
    return median([value for value in values if value] or [0.0])


def describe_evidence(new: Sample, old: Sample) -> str:
    if not new.groups:
        return ""
    text = f"new groups: {new}"
    if old.groups:
        text += f"; old groups: {old}"
    if (needed := _requests_needed(new, old)) > new.served:
        text += f"; {needed} requests needed"
    return text


def missing_evidence(new: Sample, old: Sample, timers: Timers, rollout: Hashable, *, needs_traffic: bool) -> str:
    """Say what the new groups have yet to show, or return "". Each further group has to show it once."""
    step = (rollout, len(new.groups))
    waited = timers.age("gathering", step)
    missing = _missing_now(new, old, waited=waited, needs_traffic=needs_traffic)
    # Where requests are rare, the last minute forgets that the only one has failed.
    has_clients = any(
        load.served or load.tokens > PROBE_TOKENS * load.streams for load in _loads_of_same_model(new, old)
    )
    has_served = timers.has_happened(("served a client", rollout), new.served > 0)
    has_failed = timers.has_happened(("failed a client", step), has_clients and new.failures > 0)
    if needs_traffic and not has_served and (has_failed or (has_clients and waited < LOAD_TIMEOUT)):
        missing = missing or "the new groups to serve a client's request"
    return "" if timers.has_happened(("enough evidence", step), not missing) else missing


def _loads_of_same_model(new: Sample, old: Sample) -> list[Load]:
    """Return the old groups' loads, without requests for a name that the new groups do not have."""
    models = {group.model for group in new.decoders}
    return [group.load for group in old.decoders if group.model in models]


def _missing_now(new: Sample, old: Sample, *, waited: float, needs_traffic: bool) -> str:
    # a very slow engine, or one whose few slots hold long streams, never gives that many answers in a minute
    answers_needed = MIN_SAMPLES if waited < SAMPLE_TIMEOUT or new.failures else 1
    if max(new.served + new.probes, new.streams) < answers_needed:
        return f"the new groups to answer {MIN_SAMPLES} requests or probes"
    # old groups that do not answer must not hold up their replacement
    if old.decoders and old.requests < MIN_SAMPLES and waited < BASELINE_TIMEOUT:
        return "the old groups to answer probes, for comparison"
    needed = _requests_needed(new, old) if needs_traffic else 0
    if new.served < needed:
        return "the new groups to serve their share of the requests"
    if needed and waited < LOAD_TIMEOUT and not _has_similar_load(new, old):
        return "the new groups to carry as much load as the old ones"
    return ""


def _requests_needed(new: Sample, old: Sample) -> int:
    """Return how many of a minute's requests the new groups must serve; none if the pool is as good as idle."""
    offered = new.served + sum(load.served for load in _loads_of_same_model(new, old))
    fair_share = offered * new.slots / max(1, new.slots + old.slots)
    if fair_share < 1:
        return 0
    return min(ENOUGH_REQUESTS, ceil(fair_share * OF_FAIR_SHARE))


def _has_similar_load(new: Sample, old: Sample) -> bool:
    """A slow group looks fast while its batch is still small. A faster one ends as many requests with fewer streams."""
    old_batch = min(old.per_group(old.streams), new.per_group(new.slots))
    if old_batch <= SMALL_BATCH or new.per_group(new.streams) >= SIMILAR_LOAD * old_batch:
        return True
    return new.per_group(new.ended - new.probes) >= max(1, SIMILAR_LOAD * old.per_group(old.ended - old.probes))
