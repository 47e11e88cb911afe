"""The `admission` section of gateway.yaml."""

from typing import Annotated

from pydantic import Field

from infctl.config.validation.check import Part
from infctl.domain.routing.queues.admission import AdmissionLimits

_DEFAULT = AdmissionLimits()
Count = Annotated[int, Field(ge=0)]
Share = Annotated[float, Field(ge=0, le=0.5)]


class AdmissionPart(Part):
    """Limits on running and queued requests and prompt tokens, and the reserved shares of each group's capacity."""

    max_streams: int = Field(default=_DEFAULT.streams, ge=1)
    max_queued: Count = _DEFAULT.queued
    max_queued_tokens: Count = _DEFAULT.queued_tokens
    max_queued_per_group: Count = _DEFAULT.group_queued
    max_queued_tokens_per_group: Count = _DEFAULT.group_queued_tokens
    max_waiting_mib: Count = 0
    queue_seconds: float = Field(default=_DEFAULT.wait, ge=0, le=3600)
    interactive_share: Share = _DEFAULT.for_interactive
    recovery_share: Share = _DEFAULT.for_recovery

    def to_bounds(self) -> AdmissionLimits:
        return AdmissionLimits(
            streams=self.max_streams,
            queued=self.max_queued,
            queued_tokens=self.max_queued_tokens,
            group_queued=self.max_queued_per_group,
            group_queued_tokens=self.max_queued_tokens_per_group,
            wait=self.queue_seconds,
            for_interactive=self.interactive_share,
            for_recovery=self.recovery_share,
            waiting_bytes=self.max_waiting_mib * 2**20,
        )
