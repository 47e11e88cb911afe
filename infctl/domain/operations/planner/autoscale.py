"""Chooses a role's replica count from its load over a window.

Invariants: the count stays within its bounds; it rises to at most twice the groups that serve, so those that still load
are not asked for again; it falls by one at a time, and only if the rest could have carried the load.
"""

from collections.abc import Callable, Sequence
from itertools import takewhile
from math import ceil, inf
from statistics import fmean
from typing import NamedTuple

from infctl.domain.engine.settings import choose_max_running
from infctl.domain.operations.planner.cluster import Group, Pool
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.spec import Autoscale, RoleSpec, Sleep
from infctl.domain.operations.planner.timers import Timers
from infctl.domain.routing.moves.headroom import GroupUsage, headroom

CALM_SHARE = 0.8  # of each limit, after scaling down; the gap keeps the count from going straight back up
WINDOW = 4  # in units of `up_after`: load is averaged for long enough that one burst adds no group
REFUSED_SHARE = 0.01  # of the served requests; fewer refusals may come from a burst that no new group would catch
MAX_PREFILL_SHARE = 0.5  # of a group's time after scaling down; queues grow quickly above it
BACKOFF = 4  # a scale-down that had to be taken back waits this many times as long the next time
MAX_BACKOFF = 16  # after two scale-downs that were taken back; the pool must still shrink once its load has gone
TAKEN_BACK_WITHIN = 12  # times the wait before a scale-down
MAX_STEPS_AHEAD = 12


class Demand(NamedTuple):
    """A role's load at one moment. `kv` and `prefill` are in units of one group's memory and time.

    `kv` also counts the contexts of conversations between two steps, which an engine reports as free.
    """

    waiting: float
    streams: float  # with those that wait
    tokens: float
    kv: float
    prefill: float
    served_per_s: float
    refused_per_s: float


class _ScaleDowns(NamedTuple):
    """When the latest one was, unless a scale-up followed. `too_few` is the count of the last that was taken back."""

    at: float = -inf
    too_few: int = 0
    backoff: int = 1


def bounded(spec: RoleSpec, current: int | None, sleep: Sleep) -> int:
    """Return the count to start from: `replicas`, or with autoscaling the `current` count within its bounds."""
    if spec.autoscale is None:
        return spec.replicas
    if not sleep.wants_groups:
        return 0
    count = spec.replicas if current is None else current
    return min(spec.autoscale.max, max(1, spec.autoscale.min, count))


def measure_load_time(replicas: Replicas, load_seconds: float, timers: Timers) -> float:
    """Return how many seconds the role's latest group took to start."""
    for group in replicas.new:
        key = ("starting", group.name, group.restarts)
        if group.is_starting:
            timers.age(*key)
        elif group.ready and (began := timers.recall(key, None)) is not None:
            load_seconds = round(timers.now - began)
    return load_seconds


def autoscale(
    pool: Pool, replicas: Replicas, timers: Timers, room: Callable[[], int], *, load_seconds: float, may_shrink: bool
) -> int:
    """Return the next count. `room` counts the groups that would still fit."""
    spec = replicas.spec
    count = replicas.desired
    if spec is None or spec.autoscale is None or pool.queued is None:
        return count
    rules = spec.autoscale
    ready = [group for group in replicas.new + replicas.old + replicas.evicted if group.ready]
    serving = min(count, len(ready))
    key = (pool.spec.name, replicas.role)
    # what another number of groups went through says little about these
    samples = timers.window(("demand", key, serving), _measure_demand(pool, ready), WINDOW * rules.up_after)
    window = _Window(spec, rules, ready, samples)
    scale_down = timers.remember(("scaled", key), timers.recall(("scaled", key), _ScaleDowns()))
    # a group that is given up too early is missed for as long as another takes to load
    hold_seconds = max(rules.down_after, 2 * load_seconds)

    if (needed := window.groups_needed(serving)) > serving:
        needed = min(needed, max(1, 2 * serving), rules.max)
        if timers.age("pressure", key, serving) < rules.up_after or needed <= count:
            return count
        placed = len(replicas.new) + len(replicas.old) + len(replicas.parked) - spec.spares
        undoes_scale_down = timers.now - scale_down.at < TAKEN_BACK_WITHIN * hold_seconds * scale_down.backoff
        if undoes_scale_down:
            backoff = min(MAX_BACKOFF, scale_down.backoff * BACKOFF)
            timers.remember(("scaled", key), _ScaleDowns(too_few=count, backoff=backoff))
        return max(count, min(needed, placed + room()))

    # The waits for several steps run at once, or a large pool of slow loaders would take days to shrink.
    lower_counts = range(count - 1, max(rules.min, count - MAX_STEPS_AHEAD) - 1, -1)
    enough = takewhile(lambda lower: window.fits(min(lower, serving)), lower_counts)
    enough_for = [timers.age("enough groups", key, lower) for lower in enough]
    if count - 1 == scale_down.too_few:
        hold_seconds *= scale_down.backoff
    if not may_shrink or any(group.is_starting for group in replicas.new):
        return count
    if not enough_for or enough_for[0] < hold_seconds or timers.now - scale_down.at < rules.down_after:
        return count
    if count <= scale_down.too_few:
        scale_down = _ScaleDowns()
    timers.remember(("scaled", key), scale_down._replace(at=timers.now))
    return count - 1


def _measure_demand(pool: Pool, groups: Sequence[Group]) -> Demand:
    loads = [group.load for group in groups]
    queued = pool.queued or 0
    prefill_seconds = sum(load.uncached_tokens / (load.prefill_tokens_per_s or inf) for load in loads)
    return Demand(
        waiting=queued + sum(load.waiting - load.just_sent for load in loads),
        streams=queued + sum(load.streams for load in loads),
        tokens=sum(load.tokens for load in loads),
        kv=sum(max(load.kv_usage or 0.0, load.context_share) for load in loads),
        prefill=prefill_seconds / 60,
        served_per_s=sum(max(load.served, load.attempts) for load in loads) / 60,
        refused_per_s=pool.refused_per_s,
    )


class _Window:
    """The mean number of waiting requests is their waiting time over the length of the window."""

    def __init__(self, spec: RoleSpec, rules: Autoscale, ready: Sequence[Group], samples: Sequence[Demand]) -> None:
        self._spares = spec.spares
        self._rules = rules
        self._samples = samples
        self._mean = Demand(*map(fmean, zip(*samples, strict=True)))
        configured_slots = choose_max_running(spec.template.max_running)
        self._slots = max(1, min((group.max_running for group in ready), default=configured_slots))
        rates = [rate for group in ready if (rate := group.load.prefill_tokens_per_s)]
        self._prefill_rate = fmean(rates) if rates else None

    def groups_needed(self, serving: int) -> int:
        mean = self._mean
        needed = ceil(mean.kv / self._rules.kv_usage)
        if mean.waiting > serving * self._rules.queue:
            needed = max(needed, serving + ceil(mean.waiting / self._slots))
        if mean.refused_per_s > REFUSED_SHARE * mean.served_per_s:
            refused_share = mean.refused_per_s / max(mean.served_per_s, mean.refused_per_s)
            needed = max(needed, serving + ceil(serving * refused_share))
        if mean.streams and not self._survives(serving, 1.0):
            needed = max(needed, serving + 1)
        return needed

    def fits(self, count: int) -> bool:
        """Check whether `count` groups would have carried the window's load, bursts included, with room to spare."""
        mean = self._mean
        return (
            not mean.refused_per_s
            and max(sample.streams for sample in self._samples) <= count * self._slots
            and mean.waiting <= CALM_SHARE * self._rules.queue * count
            and mean.kv <= CALM_SHARE * self._rules.kv_usage * count
            and mean.prefill <= MAX_PREFILL_SHARE * count
            and self._survives(count, 1 / CALM_SHARE)
        )

    def _survives(self, count: int, growth: float) -> bool:
        """Check whether `count` groups and the spares would survive the loss of one, at `growth` times the load."""
        if count < 1 or self._mean.kv * growth > count + self._spares - 1:
            return False
        idle = GroupUsage("", 0, 0, self._slots, self._prefill_rate)
        streams = round(self._mean.streams * growth)
        tokens = round(self._mean.tokens * growth)
        busy = [idle._replace(streams=(streams + n) // count, tokens=tokens // count) for n in range(count)]
        return headroom(busy + [idle] * self._spares).survives
