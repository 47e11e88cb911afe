"""Where a request's time goes. It is always in exactly one stage, and changes it a few times, never for a token."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Self

from aiohttp import web

from infctl_daemon.gateway.context import GatewayContext


class Stage(StrEnum):
    """Each value is a field of `RequestRow`."""

    PREPARE = "prepare_ms"
    LAUNCH = "launch_ms"
    ADMISSION = "admission_ms"
    SLOT = "slot_ms"
    TURN = "turn_ms"
    PREFILL = "prefill_ms"
    DECODE = "decode_ms"
    RECOVERY = "recovery_ms"
    DELIVERY = "delivery_ms"


class Timeline:
    """Times are the loop's. The current `stage` began at `entered_at`, and is not yet in `seconds`."""

    __slots__ = ("entered_at", "first_token_at", "requests_ahead", "seconds", "stage", "started_at")

    def __init__(self, now: float, stage: Stage = Stage.PREPARE) -> None:
        self.started_at = self.entered_at = now
        self.stage = stage
        self.seconds: dict[Stage, float] = {}
        self.first_token_at: float | None = None
        self.requests_ahead = 0

    def enter(self, stage: Stage, at: float) -> None:
        """`at` may be in the past, as far back as the start of the current stage."""
        if stage is self.stage:
            return
        if at > self.entered_at:
            self.seconds[self.stage] = self.seconds.get(self.stage, 0.0) + at - self.entered_at
            self.entered_at = at
        self.stage = stage

    def begin_decoding(self, now: float, *, is_first_token: bool) -> None:
        """An attempt has its first token. Unless `is_first_token`, an earlier gateway may have sent some."""
        self.enter(Stage.DECODE, now)
        if is_first_token and self.first_token_at is None:
            self.first_token_at = now

    def continue_from(self, other: Self) -> None:
        """Begin a stream's timeline with that of its request."""
        self.started_at = other.started_at
        self.entered_at = other.entered_at
        self.seconds = dict(other.seconds)
        self.requests_ahead = other.requests_ahead


TIMELINE = web.RequestKey("timeline", Timeline)  # of a request that the history counts, until it has streams


@contextmanager
def waiting(request: web.Request, stage: Stage, context: GatewayContext) -> Iterator[Timeline]:
    """Count the time of a wait before the request has streams."""
    timeline = request.get(TIMELINE) or Timeline(context.now())
    timeline.enter(stage, context.now())
    try:
        yield timeline
    finally:
        timeline.enter(Stage.PREPARE, context.now())
