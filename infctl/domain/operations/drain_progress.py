"""Describes a drain for operators: what it is waiting for, and its next deadline."""

from dataclasses import dataclass

from infctl.domain.operations.drain import BEFORE_STOP, Drain, Stage


@dataclass(frozen=True, slots=True)
class Progress:
    """`next_at` and `oldest_at` use the drain's clock; 0 if not applicable."""

    stage: Stage
    streams: int
    tokens: int
    oldest_at: float
    waits_for: str
    next: str
    next_at: float


def progress(drain: Drain) -> Progress:
    gateways = drain.gateways or ()
    start_times = [g.oldest_at for g in gateways if g.streams]
    next_step, next_at = _next_deadline(drain)
    return Progress(
        stage=drain.stage,
        streams=0 if drain.stage is Stage.OVER else drain.streams,
        tokens=sum(g.tokens for g in gateways),
        oldest_at=min(start_times, default=0.0),
        waits_for=_describe_wait(drain),
        next=next_step,
        next_at=next_at,
    )


def _describe_wait(drain: Drain) -> str:
    match drain.stage:
        case Stage.ASKING:
            return f"{drain.rule}: {drain.blocked}" if drain.blocked else "permission"
        case Stage.WITHDRAWING:
            return "the endpoint to be marked draining"
        case Stage.SEEING:
            behind = sorted(g.gateway for g in drain.gateways or () if g.revision < drain.revision)
            return f"gateways to stop routing: {', '.join(behind[:5])}" if behind else "gateways to stop routing"
        case Stage.FINISHING:
            if conversations := max((g.conversations for g in drain.gateways or ()), default=0):
                return f"{conversations} conversation{'' if conversations == 1 else 's'} to be handed over"
            holders = sorted(g.gateway for g in drain.gateways or () if g.streams)
            if holders:
                return f"streams of {', '.join(holders[:5])}"
            return "the engine to report idle" if not drain.requests else "engine requests that no gateway owns"
        case Stage.RETURNING:
            return "the endpoint to be marked ready"
        case Stage.STOPPING:
            return "its processes to exit"
        case Stage.RELAUNCHING:
            return "its new launch to be ready"
    return ""


def _next_deadline(drain: Drain) -> tuple[str, float]:
    if drain.stage is Stage.STOPPING:
        return "SIGKILL", drain.began + drain.instants.kill
    if drain.stage in BEFORE_STOP:
        if drain.stage is Stage.ASKING:
            return "gives up", drain.began + drain.instants.stop
        return "SIGTERM", drain.began + drain.instants.stop
    return "", 0.0
