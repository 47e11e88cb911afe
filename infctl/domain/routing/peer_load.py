"""The load that peer gateways put on each group, and the share that remains for this one.

Invariants: a report is valid for `STALE` seconds. While this gateway's own report does not come back from the store, it
counts only its own load. A gateway may always fill its own share of a group, whatever its peers use.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

STALE = 6.0  # seconds; gateways report every two


@dataclass(frozen=True, slots=True)
class PeerReport:
    """A gateway's load by launch, received at `at` (monotonic seconds).

    `trials` holds the marks of its poison suspects by launch, including launches that just ended.
    """

    at: float
    load: Mapping[str, int]
    trials: Mapping[str, Sequence[int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PeerLoad:
    """This gateway is `number` of `gateways` live ones (0: unknown).

    `load` and `trials` are the peers' totals; `busy` counts the peers that have any load.
    """

    gateways: int = 0
    number: int = 0
    busy: int = 0
    load: Mapping[str, int] = field(default_factory=dict)
    trials: Mapping[str, Sequence[int]] = field(default_factory=dict)


ALONE = PeerLoad()


def combine_reports(said: Mapping[str, PeerReport], me: str, now: float) -> PeerLoad:
    fresh = {name: one for name, one in said.items() if now - one.at <= STALE}
    if me not in fresh:
        return ALONE
    number = sorted(fresh).index(me)
    del fresh[me]
    total: Counter[str] = Counter()
    trials: dict[str, list[int]] = defaultdict(list)
    for one in fresh.values():
        total.update({launch: count for launch, count in one.load.items() if count > 0})
        for launch, marks in one.trials.items():
            trials[launch] += marks
    return PeerLoad(1 + len(fresh), number, sum(any(one.load.values()) for one in fresh.values()), total, dict(trials))


def share(capacity: int, gateways: int) -> int:
    """Return one gateway's share of a group's capacity."""
    return max(1, capacity // max(1, gateways))


def in_the_way(others: int, capacity: int, gateways: int) -> int:
    """Return the part of the peers' load on a group that reduces this gateway's capacity."""
    return min(others, capacity - share(capacity, gateways))


def soon(ours: int, before: int, others: int, busy: int) -> int:
    """Predict a group's load at the next report, assuming that busy peers added what we added since `before`.

    Otherwise all gateways would herd onto the group that was least loaded two seconds ago.
    """
    return ours + others + busy * max(0, ours - before)
