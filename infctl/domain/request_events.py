"""What can happen to a running request, and what may be done about it. Times are monotonic seconds."""

from __future__ import annotations

from enum import StrEnum

from infctl.domain.ids import Epoch
from infctl.domain.value import value


class ErrorType(StrEnum):
    """The stable error types a client sees (R11)."""

    INVALID_REQUEST = "invalid_request"
    MODEL_NOT_FOUND = "model_not_found"
    UNAUTHORIZED = "unauthorized"
    OVERLOADED = "overloaded"
    UNAVAILABLE = "unavailable"
    DEADLINE = "deadline"
    CANCELLED = "cancelled"
    NOT_RECOVERABLE = "not_recoverable"
    POISON = "poison"
    CONFLICT = "conflict"
    INTERNAL = "internal"


RETRYABLE = frozenset({ErrorType.OVERLOADED, ErrorType.UNAVAILABLE, ErrorType.NOT_RECOVERABLE})


class Break(StrEnum):
    """How an attempt ended without finishing its job."""

    REFUSED = "refused"  # no connection, or a connection closed before any answer
    EOF = "eof"  # the body ended without finish_reason and [DONE]
    RESET = "reset"
    UNAUTHORIZED = "unauthorized"  # 401/403: this address belongs to another launch now
    ERROR_FRAME = "error-frame"  # the engine rejected the request itself
    OVERLOADED = "abort-503"
    ENGINE_FAILED = "abort-500"
    ABORTED = "aborted"  # an abort that we did not send
    GAP = "gap"  # frames that do not fit what was committed
    FAULT = "fault"  # a fault notice for the launch
    FROZEN = "frozen"  # silence, confirmed by the heartbeat


@value
class Started:
    """The request was admitted and recorded; begin."""


@value
class TakenOver:
    """The request came from another gateway, with its committed tokens; go on from there."""


@value
class WorkerChosen:
    """The attempt `epoch` was sent to `launch` and begins at token `base`.

    `prefill` names the launch that computes the prompt for it; "": it does so itself.
    """

    epoch: Epoch
    launch: str
    base: int
    prefill: str = ""


@value
class NothingLeft:
    """The replay plan says that the stream is complete already."""

    epoch: Epoch
    reason: str


@value
class NoWorker:
    """Nothing can serve the attempt now; `error` says what the client would be told."""

    epoch: Epoch
    error: ErrorType
    message: str


@value
class TransferDone:
    """The prefill half ended and the decode half holds the KV cache."""

    epoch: Epoch
    launch: str


@value
class TokensArrived:
    """`count` tokens, the first of which is number `start` of the whole stream (from 0)."""

    epoch: Epoch
    launch: str
    start: int
    count: int


@value
class AttemptFinished:
    """The engine said `stop` or `length` after `total` tokens of the whole stream."""

    epoch: Epoch
    launch: str
    reason: str
    total: int


@value
class AttemptBroken:
    """`spends`: the move counts against the request's limit; not where the gateway's own network broke it (R6)."""

    epoch: Epoch
    launch: str
    kind: Break
    why: str
    spends: bool = True


@value
class LaunchLost:
    """A fault notice (FAULT) or a stall (FROZEN) takes the stream off `launch`.

    `spends`: the move counts against the request's limit; not where another request is blamed for the end (R8).
    """

    launch: str
    kind: Break
    why: str
    spends: bool = True


@value
class Condemned:
    """The request crashes engines and was alone on the last one (R8), or it outlasted the hang deadline (R6)."""

    why: str


@value
class GatewayFailed:
    """A bug of the gateway itself came up while it served this request: no worker is to blame, and none can help."""

    why: str


@value
class ReaderLeft:
    pass


@value
class ReaderJoined:
    pass


@value
class CancelRequested:
    by: str


@value
class MigrateRequested:
    """Somebody wants the stream elsewhere although its worker is well; `to` names a group ("": any other one)."""

    by: str
    to: str = ""


@value
class AbortSettled:
    """The attempt that a cancel ended holds no worker any more. `epoch` is the one that the cancel raised."""

    epoch: Epoch


@value
class TermSeen:
    """The store names a term of this stream; a higher one than ours means another gateway owns it."""

    term: int


@value
class TimerFired:
    name: str
    epoch: Epoch


RequestEvent = (
    Started
    | TakenOver
    | WorkerChosen
    | NothingLeft
    | NoWorker
    | TransferDone
    | TokensArrived
    | AttemptFinished
    | AttemptBroken
    | LaunchLost
    | Condemned
    | GatewayFailed
    | ReaderLeft
    | ReaderJoined
    | CancelRequested
    | MigrateRequested
    | AbortSettled
    | TermSeen
    | TimerFired
)


@value
class Dispatch:
    """Find a worker for the attempt and send it the request from token `base` on; avoid `exclude` (launches).

    `to`: only a worker of this group will do. `retry`: a worker that lives refused it, which is no fault (R8).
    """

    epoch: Epoch
    base: int
    exclude: tuple[str, ...]
    recovering: bool
    to: str = ""
    retry: bool = False


@value
class Deliver:
    """Give the client the last `count` tokens of the frame, after skipping its first `skip`."""

    skip: int
    count: int


@value
class Drop:
    """A frame that nobody may see: of another epoch, another launch, or all known already."""

    why: str
    count: int


@value
class AbortAttempt:
    """Close the connections of the attempt and tell its engines to abort it; waits for nothing."""

    epoch: Epoch
    launch: str
    prefill: str = ""


@value
class Record:
    """Write the stream's state to the store; serving does not wait for it."""


@value
class Finish:
    reason: str


@value
class Fail:
    error: ErrorType
    message: str


@value
class Silence:
    """Say nothing more to any client: another gateway owns the stream."""


@value
class SetTimer:
    name: str
    epoch: Epoch
    delay: float


@value
class Announce:
    """For people. `cause`: the `Break` or `ErrorType` that is behind it, "" where there is none."""

    kind: str
    launch: str
    message: str
    cause: str = ""


RequestEffect = Dispatch | Deliver | Drop | AbortAttempt | Record | Finish | Fail | Silence | SetTimer | Announce
