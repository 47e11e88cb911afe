"""The service level objectives as stored in the cluster policy."""

from __future__ import annotations

import msgspec

from infctl.domain.operations.slo import DEFAULTS, LONGEST, Indicator, Objective

_DEFAULT = {one.aim: one for one in DEFAULTS}


class ObjectiveRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`target` is the share that must be good over the last `window` seconds; `within` is the time limit, if any."""

    target: float
    window: float = LONGEST
    within: float | None = None


def _default(aim: Indicator) -> ObjectiveRecord:
    one = _DEFAULT[aim]
    return ObjectiveRecord(target=one.target, window=one.window, within=one.limit)


class SloPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The objectives for fault recovery."""

    service_rto: ObjectiveRecord = _default(Indicator.SERVICE_RTO)
    request_rto: ObjectiveRecord = _default(Indicator.REQUEST_RTO)
    token_rpo: ObjectiveRecord = _default(Indicator.TOKEN_RPO)
    recovery_goodput: ObjectiveRecord = _default(Indicator.GOODPUT)

    def objectives(self) -> list[Objective]:
        """Return the objectives in display order."""
        held = zip(Indicator, (self.service_rto, self.request_rto, self.token_rpo, self.recovery_goodput), strict=True)
        return [Objective(aim, one.target, one.window, one.within) for aim, one in held]
