"""The load that peer gateways put on each group, and the share that remains for this one.

Invariants: a report is valid for `STALE_SECONDS`. While this gateway's own report does not come back from the store, it
counts only its own load. A gateway may always fill its own share of a group, whatever its peers use.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from infctl.domain.routing.queues.slots import Demand

STALE_SECONDS = 6.0  # seconds; gateways report every two


class Recovery(NamedTuple):
    """The launch `target` prefills streams of the launch `origin` ("": of a lost gateway), after a fault."""

    origin: str
    cause: str
    target: str


@dataclass(frozen=True, slots=True)
class PeerReport:
    """A gateway's load by launch, received at `at` (monotonic seconds). It includes those that just crashed."""

    at: float
    load: Mapping[str, int]
    demands: Mapping[str, Sequence[Demand]] = field(default_factory=dict)  # by model
    queued: Mapping[str, int] = field(default_factory=dict)  # by model
    preparing: Mapping[str, int] = field(default_factory=dict)  # the part of `load` that is still being prepared
    recoveries: Sequence[Recovery] = ()
    tokens_left: Mapping[str, int] = field(default_factory=dict)  # by model, as in `ModelUse`


@dataclass(frozen=True, slots=True)
class PeerLoad:
    """This gateway is one of `gateways` live ones (0: unknown).

    `load` has the peers' totals; `busy` counts the peers that have any load.
    """

    gateways: int = 0
    busy: int = 0
    load: Mapping[str, int] = field(default_factory=dict)
    demands: Mapping[str, Sequence[Demand]] = field(default_factory=dict)  # by model
    queued: Mapping[str, int] = field(default_factory=dict)  # by model
    preparing: Mapping[str, Sequence[int]] = field(default_factory=dict)  # by launch, for each peer that has any
    recoveries: frozenset[Recovery] = frozenset()
    tokens_left: Mapping[str, int] = field(default_factory=dict)  # by model, the most of any peer


ALONE = PeerLoad()


def combine_reports(reports: Mapping[str, PeerReport], own_name: str, now: float) -> PeerLoad:
    fresh = {name: report for name, report in reports.items() if now - report.at <= STALE_SECONDS}
    if own_name not in fresh:
        return ALONE
    del fresh[own_name]
    load: Counter[str] = Counter()
    queued: Counter[str] = Counter()
    tokens_left: Counter[str] = Counter()
    demands: dict[str, list[Demand]] = defaultdict(list)
    preparing: dict[str, list[int]] = defaultdict(list)
    for report in fresh.values():
        load.update({launch: count for launch, count in report.load.items() if count > 0})
        queued.update(report.queued)
        tokens_left |= Counter(report.tokens_left)
        for model, of_model in report.demands.items():
            demands[model] += of_model
        for launch, count in report.preparing.items():
            preparing[launch].append(count)
    busy = sum(any(report.load.values()) for report in fresh.values())
    recoveries = frozenset(recovery for report in fresh.values() for recovery in report.recoveries)
    return PeerLoad(1 + len(fresh), busy, load, dict(demands), queued, dict(preparing), recoveries, tokens_left)


def share(capacity: int, gateways: int) -> int:
    """Return one gateway's share of a group's capacity."""
    return max(1, capacity // max(1, gateways))


def in_the_way(peer_load: int, capacity: int, gateways: int) -> int:
    """Return the part of the peers' load on a group that reduces this gateway's capacity."""
    return min(peer_load, capacity - share(capacity, gateways))


def predict_load(own_load: int, before: int, peer_load: int, busy: int) -> int:
    """Predict a group's load at the next report, assuming that busy peers added what we added since `before`.

    Otherwise all gateways would herd onto the group that was least loaded two seconds ago.
    """
    return own_load + peer_load + busy * max(0, own_load - before)
