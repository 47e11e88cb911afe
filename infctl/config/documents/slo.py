"""The `slo` section of the policy: objectives for fault recovery."""

from typing import Annotated

from pydantic import Field

from infctl.config.validation.check import Part
from infctl.domain.operations.slo import DEFAULTS, RETENTION_SECONDS, Indicator

_DEFAULT = {objective.aim: objective for objective in DEFAULTS}
Target = Annotated[float, Field(ge=0.5, lt=1)]
Window = Annotated[float, Field(ge=60, le=RETENTION_SECONDS)]
Within = Annotated[float, Field(gt=0, le=600)]


class ServiceRtoPart(Part):
    """The share of faults after which routing to the dead launch stops within this time."""

    within_seconds: Within = _DEFAULT[Indicator.SERVICE_RTO].limit or 0.0
    target: Target = _DEFAULT[Indicator.SERVICE_RTO].target
    window_seconds: Window = RETENTION_SECONDS


class RequestRtoPart(Part):
    """The share of resumed streams whose gap is at most this long."""

    within_seconds: Within = _DEFAULT[Indicator.REQUEST_RTO].limit or 0.0
    target: Target = _DEFAULT[Indicator.REQUEST_RTO].target
    window_seconds: Window = RETENTION_SECONDS


class TokenRpoPart(Part):
    """Of the tokens delivered on streams affected by a fault, the share on streams that resumed."""

    target: Target = _DEFAULT[Indicator.TOKEN_RPO].target
    window_seconds: Window = RETENTION_SECONDS


class RecoveryGoodputPart(Part):
    """The share of streams affected by a fault that resume within the time of `requestRto`."""

    target: Target = _DEFAULT[Indicator.GOODPUT].target
    window_seconds: Window = RETENTION_SECONDS


class SloPart(Part):
    service_rto: ServiceRtoPart = Field(default_factory=ServiceRtoPart)
    request_rto: RequestRtoPart = Field(default_factory=RequestRtoPart)
    token_rpo: TokenRpoPart = Field(default_factory=TokenRpoPart)
    recovery_goodput: RecoveryGoodputPart = Field(default_factory=RecoveryGoodputPart)
