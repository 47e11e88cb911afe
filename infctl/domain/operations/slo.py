"""Service level objectives for fault recovery, measured from one `FaultImpact` per fault.

    serviceRto       faults after which routing to the dead launch stopped within the limit
    requestRto       resumed streams whose gap was within the limit
    tokenRpo         delivered tokens of affected streams that resumed
    recoveryGoodput  affected streams that resumed within the limit of requestRto

Planned migrations and overload rejections are not faults. Streams admitted as not recoverable are reported separately
and use no error budget. Nor do bystanders: the streams that already ran on the targets of a recovery.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

RETENTION_SECONDS = 7 * 86400.0  # seconds for which a fault's impact is retained
_LOG_BUCKET_RATIO = math.log(1.02)


class Indicator(StrEnum):
    SERVICE_RTO = "serviceRto"
    REQUEST_RTO = "requestRto"
    TOKEN_RPO = "tokenRpo"
    GOODPUT = "recoveryGoodput"


UNITS = {
    Indicator.SERVICE_RTO: "faults",
    Indicator.REQUEST_RTO: "streams",
    Indicator.TOKEN_RPO: "tokens",
    Indicator.GOODPUT: "streams",
}


@dataclass(frozen=True, slots=True)
class Objective:
    """`target` is the share that must be good over the last `window` seconds; `limit` is in seconds, if any."""

    aim: Indicator
    target: float
    window: float
    limit: float | None = None


DEFAULTS = (
    Objective(Indicator.SERVICE_RTO, 0.95, RETENTION_SECONDS, 1.0),
    Objective(Indicator.REQUEST_RTO, 0.99, RETENTION_SECONDS, 5.0),
    Objective(Indicator.TOKEN_RPO, 0.999, RETENTION_SECONDS),
    Objective(Indicator.GOODPUT, 0.99, RETENTION_SECONDS),
)


@dataclass(frozen=True, slots=True)
class Bystanders:
    """So many `streams` shared their workers with a recovery for `seconds`. `pause` is their longest, in seconds."""

    streams: int = 0
    pause: float = 0.0
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """The impact of one fault on the streams of one gateway or, when merged, of all.

    `late`: seconds from the fault to the last new request sent to the launch; None if no launch ended. `gaps` counts
    resumed streams by gap in milliseconds (see `gap_bucket_ms`); `ended` ones did not resume. `tokens` were delivered
    on all of these, `lost` on the ended ones. `bound` streams were not recoverable.
    """

    fault: str
    at_ms: float
    group: str = ""
    cause: str = ""
    late: float | None = None
    gaps: Mapping[int, int] = field(default_factory=dict)
    ended: int = 0
    tokens: int = 0
    lost: int = 0
    bound: int = 0
    bystanders: Bystanders = field(default_factory=Bystanders)

    @property
    def resumed(self) -> int:
        return sum(self.gaps.values())

    @property
    def is_counted(self) -> bool:
        """Whether a launch ended or a stream lost its worker, unlike in a stall that ended with nothing moved."""
        return self.late is not None or bool(self.gaps or self.ended or self.bound)


@dataclass(frozen=True, slots=True)
class Spent:
    """The `bad` units of error budget that one fault used."""

    damage: FaultImpact
    bad: int


@dataclass(frozen=True, slots=True)
class ObjectiveResult:
    """`bad` of `total` units missed the objective; `spent` lists the faults, worst first."""

    objective: Objective
    total: int
    bad: int
    spent: tuple[Spent, ...] = ()
    impacts: tuple[FaultImpact, ...] = ()  # all in its window

    @property
    def good(self) -> float | None:
        """The good share; None without data."""
        return 1.0 - self.bad / self.total if self.total else None

    @property
    def burn(self) -> float:
        """The share of the error budget that is used."""
        return self.bad / self.total / (1.0 - self.objective.target) if self.total else 0.0

    @property
    def is_met(self) -> bool:
        return self.burn <= 1.0 + 1e-9


def gap_bucket_ms(seconds: float) -> int:
    """Round a gap up to its histogram bucket in milliseconds, the next power of 1.02."""
    ms = max(1.0, seconds * 1000.0)
    return math.ceil(math.exp(_LOG_BUCKET_RATIO * math.ceil(math.log(ms) / _LOG_BUCKET_RATIO - 1e-9)) - 1e-6)


def merge_impacts(impacts: Iterable[FaultImpact]) -> list[FaultImpact]:
    """Merge the gateways' reports into one per fault, newest first."""
    by_fault: dict[str, FaultImpact] = {}
    for impact in impacts:
        before = by_fault.get(impact.fault)
        by_fault[impact.fault] = impact if before is None else _merge_pair(before, impact)
    return sorted(by_fault.values(), key=lambda impact: (-impact.at_ms, impact.fault))


def _merge_pair(first: FaultImpact, second: FaultImpact) -> FaultImpact:
    # The stalls of a launch share one name. An old, harmless one must not pull a later one out of its window.
    counted = [impact.at_ms for impact in (first, second) if impact.is_counted]
    return replace(
        first,
        at_ms=min(counted, default=max(first.at_ms, second.at_ms)),
        group=first.group or second.group,
        cause=first.cause or second.cause,
        late=max((late for late in (first.late, second.late) if late is not None), default=None),
        gaps=dict(Counter(first.gaps) + Counter(second.gaps)),
        ended=first.ended + second.ended,
        tokens=first.tokens + second.tokens,
        lost=first.lost + second.lost,
        bound=first.bound + second.bound,
        bystanders=Bystanders(
            first.bystanders.streams + second.bystanders.streams,
            max(first.bystanders.pause, second.bystanders.pause),
            max(first.bystanders.seconds, second.bystanders.seconds),
        ),
    )


def measure(objectives: Sequence[Objective], impacts: Sequence[FaultImpact], now_ms: float) -> list[ObjectiveResult]:
    """Evaluate each objective over the merged `impacts` in its window."""
    limit = next((objective.limit for objective in objectives if objective.aim is Indicator.REQUEST_RTO), None)
    results = []
    for objective in objectives:
        inherits_limit = objective.aim is Indicator.GOODPUT and objective.limit is None
        effective = replace(objective, limit=limit) if inherits_limit else objective
        in_window = [impact for impact in impacts if impact.at_ms >= now_ms - objective.window * 1000.0]
        counted = [(impact, *_count_units(effective, impact)) for impact in in_window]
        spent = sorted(
            (Spent(impact, bad) for impact, _, bad in counted if bad), key=lambda s: (-s.bad, -s.damage.at_ms)
        )
        total = sum(total for _, total, _ in counted)
        bad = sum(bad for _, _, bad in counted)
        results.append(ObjectiveResult(effective, total, bad, tuple(spent), tuple(in_window)))
    return results


def _count_units(objective: Objective, impact: FaultImpact) -> tuple[int, int]:
    """Return the total and the bad units of one fault."""
    limit = objective.limit if objective.limit is not None else math.inf
    slow = sum(count for ms, count in impact.gaps.items() if ms > gap_bucket_ms(limit)) if limit < math.inf else 0
    match objective.aim:
        case Indicator.SERVICE_RTO:
            return (0, 0) if impact.late is None else (1, int(impact.late > limit))
        case Indicator.REQUEST_RTO:
            return impact.resumed, slow
        case Indicator.TOKEN_RPO:
            return impact.tokens, impact.lost
        case Indicator.GOODPUT:
            return impact.resumed + impact.ended, impact.ended + slow
