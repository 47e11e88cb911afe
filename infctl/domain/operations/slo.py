"""Service level objectives for fault recovery, measured from one `FaultImpact` per fault.

    serviceRto       faults after which routing to the dead launch stopped within the limit
    requestRto       resumed streams whose gap was within the limit
    tokenRpo         delivered tokens of affected streams that resumed
    recoveryGoodput  affected streams that resumed within the limit of requestRto

Planned migrations and overload rejections are not faults. Streams admitted as not recoverable are reported separately
and use no error budget.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

LONGEST = 7 * 86400.0  # seconds for which a fault's impact is retained
_STEP = math.log(1.02)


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
    Objective(Indicator.SERVICE_RTO, 0.95, LONGEST, 1.0),
    Objective(Indicator.REQUEST_RTO, 0.99, LONGEST, 5.0),
    Objective(Indicator.TOKEN_RPO, 0.999, LONGEST),
    Objective(Indicator.GOODPUT, 0.99, LONGEST),
)


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """The impact of one fault on the streams of one gateway or, when merged, of all.

    `late`: seconds from the fault to the last new request sent to the launch; None if no launch ended. `gaps` counts
    resumed streams by gap in milliseconds (see `step_of`); `ended` ones did not resume. `tokens` were delivered on all
    of these, `lost` on the ended ones. `bound` streams were not recoverable.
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

    @property
    def went_on(self) -> int:
        return sum(self.gaps.values())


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

    @property
    def good(self) -> float | None:
        """The good share; None without data."""
        return 1.0 - self.bad / self.total if self.total else None

    @property
    def burn(self) -> float:
        """The share of the error budget that is used."""
        return self.bad / self.total / (1.0 - self.objective.target) if self.total else 0.0

    @property
    def kept(self) -> bool:
        return self.burn <= 1.0 + 1e-9


def step_of(seconds: float) -> int:
    """Round a gap up to its histogram bucket in milliseconds, the next power of 1.02."""
    ms = max(1.0, seconds * 1000.0)
    return math.ceil(math.exp(_STEP * math.ceil(math.log(ms) / _STEP - 1e-9)) - 1e-6)


def merged(damages: Iterable[FaultImpact]) -> list[FaultImpact]:
    """Merge the gateways' reports into one per fault, newest first."""
    found: dict[str, FaultImpact] = {}
    for one in damages:
        before = found.get(one.fault)
        found[one.fault] = one if before is None else _both(before, one)
    return sorted(found.values(), key=lambda one: (-one.at_ms, one.fault))


def _both(a: FaultImpact, b: FaultImpact) -> FaultImpact:
    return replace(
        a,
        at_ms=min(a.at_ms, b.at_ms),
        group=a.group or b.group,
        cause=a.cause or b.cause,
        late=max((late for late in (a.late, b.late) if late is not None), default=None),
        gaps=dict(Counter(a.gaps) + Counter(b.gaps)),
        ended=a.ended + b.ended,
        tokens=a.tokens + b.tokens,
        lost=a.lost + b.lost,
        bound=a.bound + b.bound,
    )


def measure(objectives: Sequence[Objective], damages: Sequence[FaultImpact], now_ms: float) -> list[ObjectiveResult]:
    """Evaluate each objective over the merged `damages` in its window."""
    limit = next((one.limit for one in objectives if one.aim is Indicator.REQUEST_RTO), None)
    found = []
    for objective in objectives:
        shared = objective.aim is Indicator.GOODPUT and objective.limit is None
        own = replace(objective, limit=limit) if shared else objective
        within = [one for one in damages if one.at_ms >= now_ms - objective.window * 1000.0]
        counted = [(one, *_count(own, one)) for one in within]
        spent = sorted((Spent(one, bad) for one, _, bad in counted if bad), key=lambda s: (-s.bad, -s.damage.at_ms))
        total = sum(total for _, total, _ in counted)
        bad = sum(bad for _, _, bad in counted)
        found.append(ObjectiveResult(own, total, bad, tuple(spent)))
    return found


def _count(objective: Objective, damage: FaultImpact) -> tuple[int, int]:
    """Return the total and the bad units of one fault."""
    limit = objective.limit if objective.limit is not None else math.inf
    slow = sum(count for ms, count in damage.gaps.items() if ms > step_of(limit)) if limit < math.inf else 0
    match objective.aim:
        case Indicator.SERVICE_RTO:
            return (0, 0) if damage.late is None else (1, int(damage.late > limit))
        case Indicator.REQUEST_RTO:
            return damage.went_on, slow
        case Indicator.TOKEN_RPO:
            return damage.tokens, damage.lost
        case Indicator.GOODPUT:
            return damage.went_on + damage.ended, damage.ended + slow
