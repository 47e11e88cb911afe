"""Events and effects of the health state machine. Recordings store these class names."""

from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.causes import Cause


class Layer(StrEnum):
    """PROCESS: event loop and scheduler. MODEL: the engine's own status. CANARY: its output."""

    PROCESS = "process"
    MODEL = "model"
    CANARY = "canary"


class Reason(StrEnum):
    """The reason of a status condition."""

    ANSWERS = "Answers"
    LOOP_SILENT = "EventLoopSilent"
    MOVES = "Moves"
    STANDS_STILL = "SchedulerStandsStill"
    RANK_STOPPED = "RankStopped"
    SERVES = "Serves"
    NOT_READY = "EngineNotReady"
    WRONG_WEIGHTS = "WrongWeights"
    RANKS_MISSING = "RanksMissing"
    RIGHT = "RightAnswer"
    WRONG = "WrongAnswer"
    CANARY_SILENT = "CanarySilent"
    HELD = "Held"
    HOST_LOST = "HostLost"


# the engine may still wake up, so the endpoint stays the pool's last resort; other reasons take it out of routing
MAY_BE_BUSY = frozenset({Reason.LOOP_SILENT, Reason.STANDS_STILL, Reason.RANK_STOPPED, Reason.CANARY_SILENT})


@dataclass(frozen=True, slots=True)
class Began:
    """The launch passed its first canary; monitoring starts."""


@dataclass(frozen=True, slots=True)
class Due:
    """A layer's next check is due."""

    layer: Layer


@dataclass(frozen=True, slots=True)
class Polled:
    """One `/v1/loads` poll: scheduler timestamps, or None and `why`. Request counts include a canary in flight.

    `hold`: at least half of four or more groups look bad (R6). `cramped`: a decode worker's KV cache cannot hold its
    queue. `work`: a counter of prefill and decode steps. `stopped`: title and CPU time of each rank in state T.
    """

    stamps: tuple[float, ...] | None
    running: int = 0
    waiting: int = 0
    why: str = ""
    hold: bool = False
    cramped: bool = False
    work: float = 0.0
    stopped: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class ModelSeen:
    """The engine's own status. `problem` is None if it is ready, has the right weights and all its ranks."""

    problem: Reason | None = None
    why: str = ""


@dataclass(frozen=True, slots=True)
class CanaryAnswered:
    """`agreed` is `length` for a right answer and 0 for a wrong one.

    In recordings of 0.2.0 and earlier, it counts the tokens before the first difference, which may be a near tie.
    """

    agreed: int
    length: int
    why: str = ""


@dataclass(frozen=True, slots=True)
class CanaryShed:
    """The engine was full: no verdict."""


@dataclass(frozen=True, slots=True)
class Unasked:
    """The check gave no result, which says nothing about the engine."""

    layer: Layer


@dataclass(frozen=True, slots=True)
class CanarySilent:
    """The canary timed out."""

    why: str


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A gateway's observation on the data path; `at` distinguishes a new one from a repeat."""

    gateway: str
    kind: str
    at: str = ""


@dataclass(frozen=True, slots=True)
class Suspected:
    """The gateways' current suspicions about the launch."""

    by: tuple[Suspicion, ...]


@dataclass(frozen=True, slots=True)
class HostsSeen:
    """The hosts of a multi-host launch whose rank key is missing from the store."""

    lost: tuple[str, ...]


HealthEvent = (
    Began | Due | Polled | ModelSeen | CanaryAnswered | CanaryShed | CanarySilent | Suspected | Unasked | HostsSeen
)


@dataclass(frozen=True, slots=True)
class Ask:
    """Run the layer's check now; its result or timeout comes back as an event."""

    layer: Layer
    timeout: float


@dataclass(frozen=True, slots=True)
class Wait:
    """Fire `Due(layer)` after `delay` seconds, replacing the layer's earlier wait."""

    layer: Layer
    delay: float


@dataclass(frozen=True, slots=True)
class Doubt:
    """A check fails: new requests avoid the launch."""

    reason: Reason
    why: str


@dataclass(frozen=True, slots=True)
class Trust:
    """All checks pass again, or the failure is attributed to something else."""


@dataclass(frozen=True, slots=True)
class End:
    """End the launch: there is independent proof of a fault, or the hang deadline has passed. Emitted once."""

    cause: Cause
    evidence: str


HealthEffect = Ask | Wait | Doubt | Trust | End
