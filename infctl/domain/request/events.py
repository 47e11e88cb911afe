"""Events and effects of the request state machine. Recordings store these class names. Times are monotonic seconds."""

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
    """How an attempt failed."""

    REFUSED = "refused"  # no connection, or closed before any response
    EOF = "eof"  # the body ended without finish_reason and [DONE]
    RESET = "reset"
    UNAUTHORIZED = "unauthorized"  # 401/403: this address belongs to another launch now
    ERROR_FRAME = "error-frame"  # the engine rejected the request itself
    OVERLOADED = "abort-503"
    ENGINE_FAILED = "abort-500"
    ABORTED = "aborted"  # an abort that we did not send
    GAP = "gap"  # frames that do not fit what was committed
    NOT_RESTORED = "not-restored"  # the worker did not confirm that it restored the request's state
    TRANSFER = "kv-transfer"  # between the halves of a pair: it failed, stalled, or its completion did not match
    FAULT = "fault"  # a fault notice for the launch
    FROZEN = "frozen"  # a stall, confirmed by the heartbeat
    NO_RESOURCES = "no-resources"  # the gateway lacks descriptors or memory for any new connection
    UNREACHABLE = "unreachable"  # the gateway has no route, free port, DNS answer or trusted CA for this worker


OWN_BREAKS = frozenset({Break.NO_RESOURCES, Break.UNREACHABLE})  # never held against a worker or a request


@value
class Started:
    """The request was admitted and recorded; begin."""


@value
class TakenOver:
    """The request was taken over from another gateway, with its committed tokens."""


@value
class WorkerChosen:
    """Attempt `epoch` was sent to `launch` and starts at token `base`. `prefill` is its prefill launch, if any."""

    epoch: Epoch
    launch: str
    base: int
    prefill: str = ""


@value
class NothingLeft:
    """The replay plan found the stream already complete."""

    epoch: Epoch
    reason: str


@value
class Dequeued:
    """The attempt has waited for a slot, and should look for a worker again."""

    epoch: Epoch


@value
class QueueAdvanced:
    """The request waits behind others of its API key that are being served."""


@value
class PreparationEnded:
    """The attempt's target is prepared, or is of no use any more. Either way it should be dispatched again."""

    epoch: Epoch
    prepared_since: float


@value
class SliceLost:
    """`launch` failed while it prefilled a slice for the attempt. The failure follows, as if it had been sent there."""

    epoch: Epoch
    launch: str
    prepared_since: float


@value
class NoWorker:
    """No worker can serve the attempt now; `error` is what the client would get.

    `from_start`: a worker could run the request again, but cannot restore its state.
    """

    epoch: Epoch
    error: ErrorType
    message: str
    from_start: bool = False


@value
class LaunchAwaited:
    """No worker can serve the attempt now, and its pool lets it wait for one. A `refusal` ends that wait."""

    epoch: Epoch
    refusal: str = ""


@value
class TransferDone:
    """The prefill finished and the decode worker holds the KV cache."""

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
    """The engine reported `stop` or `length` after `total` tokens of the whole stream."""

    epoch: Epoch
    launch: str
    reason: str
    total: int


@value
class AttemptBroken:
    """`spends`: it counts against the migration limit, unless the gateway could not connect or its network failed (R6).

    `try_peer`: the worker called the request invalid, and another should confirm that.
    """

    epoch: Epoch
    launch: str
    kind: Break
    why: str
    spends: bool = True
    try_peer: bool = False


@value
class LaunchLost:
    """A fault notice (FAULT) or a stall (FROZEN) takes the stream off `launch`.

    `spends`: it counts against the migration limit. It is false only in recordings of releases up to 0.4.0.
    """

    launch: str
    kind: Break
    why: str
    spends: bool = True


@value
class Blamed:
    """The request is blamed for a crash (R8), or it outlasted the hang deadline (R6).

    Unless that `is_proven`, its client may send it again.
    """

    why: str
    is_proven: bool = True


@value
class GatewayFailed:
    """The gateway hit an internal error; no worker is at fault and a replay would not help."""

    why: str


@value
class ReaderLeft:
    pass


@value
class ReaderJoined:
    pass


@value
class OutputSeen:
    """A client can see the output from now on, so it must never be discarded."""


@value
class CancelRequested:
    by: str
    error: ErrorType = ErrorType.CANCELLED  # what its clients get


@value
class MigrateRequested:
    """Migrate the stream off a healthy worker, to group `to` or, if that is "", to any other."""

    by: str
    to: str = ""


@value
class AbortSettled:
    """The cancelled attempt has released its worker. `epoch` is the one after the cancel."""

    epoch: Epoch


@value
class TermSeen:
    """The stream's term in the store; a higher one than ours means that another gateway owns it."""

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
    | Dequeued
    | QueueAdvanced
    | PreparationEnded
    | SliceLost
    | NoWorker
    | LaunchAwaited
    | TransferDone
    | TokensArrived
    | AttemptFinished
    | AttemptBroken
    | LaunchLost
    | Blamed
    | GatewayFailed
    | ReaderLeft
    | ReaderJoined
    | OutputSeen
    | CancelRequested
    | MigrateRequested
    | AbortSettled
    | TermSeen
    | TimerFired
)


@value
class Dispatch:
    """Send the attempt to a worker, starting at token `base` and avoiding the launches in `exclude`.

    `to` pins a group. `retry`: a live worker rejected the request, which is not a fault (R8).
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
class Rewind:
    """Discard the committed tokens, which no client has seen."""


@value
class Drop:
    """Discard a frame that is from another epoch or launch, or has only known tokens."""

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
    """Send nothing more to any client: another gateway owns the stream."""


@value
class SetTimer:
    name: str
    epoch: Epoch
    delay: float


@value
class Announce:
    """Write a cluster event. `cause` is the `Break` or `ErrorType` behind it, or ""."""

    kind: str
    launch: str
    message: str
    cause: str = ""


RequestEffect = (
    Dispatch | Deliver | Rewind | Drop | AbortAttempt | Record | Finish | Fail | Silence | SetTimer | Announce
)
