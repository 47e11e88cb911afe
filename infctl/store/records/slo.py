"""The service level objectives as stored in the cluster policy."""

import msgspec

from infctl.domain.operations.slo import DEFAULTS, RETENTION_SECONDS, Indicator, Objective

_DEFAULT = {objective.aim: objective for objective in DEFAULTS}


class ObjectiveRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`target` is the share that must be good over the last `window` seconds; `within` is the time limit, if any."""

    target: float
    window: float = RETENTION_SECONDS
    within: float | None = None


def _default_record(indicator: Indicator) -> ObjectiveRecord:
    objective = _DEFAULT[indicator]
    return ObjectiveRecord(target=objective.target, window=objective.window, within=objective.limit)


class SloPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The objectives for fault recovery."""

    service_rto: ObjectiveRecord = _default_record(Indicator.SERVICE_RTO)
    request_rto: ObjectiveRecord = _default_record(Indicator.REQUEST_RTO)
    token_rpo: ObjectiveRecord = _default_record(Indicator.TOKEN_RPO)
    recovery_goodput: ObjectiveRecord = _default_record(Indicator.GOODPUT)

    def objectives(self) -> list[Objective]:
        """Return the objectives in display order."""
        records = zip(
            Indicator, (self.service_rto, self.request_rto, self.token_rpo, self.recovery_goodput), strict=True
        )
        return [Objective(indicator, record.target, record.window, record.within) for indicator, record in records]
