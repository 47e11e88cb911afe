"""Why launches end: a closed list of causes, what follows from each, and the one function that names a cause.

Kept true: every word that a fault notice, a status or an event gives as its reason is one of these; a cause that this
version does not know is `other` and is told as it came; being full is never a fault. `classify` is total and pure: who
saw the evidence collects it, nobody else decides what it means.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum


class Kind(StrEnum):
    """Where a fault showed, and the two kinds of exit that are no fault of a serving engine."""

    PROCESS = "process"
    PROGRESS = "progress"
    DATA_PATH = "data-path"
    DEVICE = "device"
    MEMBERSHIP = "membership"
    PLANNED = "planned"
    START = "start"


class Recovery(StrEnum):
    """What starting again does about it."""

    RESTART = "restart"  # it can help
    CHANGE = "change"  # seldom helps before the specification or the host is changed: few tries
    NEVER = "never"  # would fail the same way: only a changed specification or an operator starts it again
    NONE = "none"  # there is nothing to recover from: it was ordered, or it is no fault


class Routing(StrEnum):
    """What becomes of new requests while only this is known."""

    KEEP = "keep"
    LOWER = "lower"
    STOP = "stop"


class Cause(StrEnum):
    CRASH = "process-exited"  # also an exit code 0 that nobody asked for
    OUT_OF_MEMORY = "out-of-memory"  # the kernel killed it, for its cgroup or for the host
    DEVICE_OUT_OF_MEMORY = "device-out-of-memory"
    XID = "xid"
    DEVICE = "device"
    HANG = "hang"
    CONNECTION_CUT = "connection-cut"
    TIMEOUT = "timeout"
    OVERLOADED = "overloaded"
    CANARY_FAILED = "canary-failed"
    SPAWN_FAILED = "spawn-failed"
    PORT_TAKEN = "port-taken"
    MODEL_MISSING = "model-missing"
    WEIGHTS_WRONG = "weights-wrong"
    ARGUMENTS_REFUSED = "arguments-refused"
    ENGINE_TOO_OLD = "engine-too-old"
    MODEL_REFUSED = "model-refused"
    LOAD_TIMEOUT = "load-timeout"
    HOST_LOST = "host-lost"
    HOST_REBOOTED = "host-rebooted"
    REFUSED = "refused"
    SUPERSEDED = "superseded"
    DRAINED = "drained"
    DELETED = "deleted"
    MOVED = "moved"
    DAEMON_STOPPED = "daemon-stopped"
    DAEMON_RESTARTED = "daemon-restarted"
    OPERATOR = "operator"
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class Traits:
    """`unexplained`: a request may have done it, so it counts when a poisonous one is looked for (R8).

    `own_budget`: it is counted apart from the other ends, so that neither uses up the tries of the other.
    """

    kind: Kind
    recovery: Recovery
    routing: Routing
    unexplained: bool = False
    own_budget: bool = False
    hint: str = ""

    @property
    def planned(self) -> bool:
        return self.kind is Kind.PLANNED


_LOGS = "the engine's last lines say more: infctl describe names the file"
_PLANNED = Traits(Kind.PLANNED, Recovery.NONE, Routing.STOP)
_TABLE: dict[Cause, Traits] = {
    Cause.CRASH: Traits(Kind.PROCESS, Recovery.RESTART, Routing.STOP, unexplained=True, hint=_LOGS),
    Cause.OUT_OF_MEMORY: Traits(
        Kind.PROCESS, Recovery.RESTART, Routing.STOP, unexplained=True,
        hint="the kernel ended it for want of memory: give the group more, or lower its caps",
    ),
    Cause.DEVICE_OUT_OF_MEMORY: Traits(
        Kind.DEVICE, Recovery.RESTART, Routing.STOP, unexplained=True,
        hint="lower maxRunning or --mem-fraction-static; is another process on the same GPU?",
    ),
    Cause.XID: Traits(
        Kind.DEVICE, Recovery.RESTART, Routing.STOP, own_budget=True,
        hint="infctl gpu ls shows the GPU; infctl xid explain tells what the number means",
    ),
    Cause.DEVICE: Traits(
        Kind.DEVICE, Recovery.NONE, Routing.STOP,
        hint="infctl gpu ls shows what is to be done; nothing starts on the GPU before",
    ),
    Cause.HANG: Traits(Kind.PROGRESS, Recovery.RESTART, Routing.STOP, hint=_LOGS),
    Cause.CONNECTION_CUT: Traits(Kind.DATA_PATH, Recovery.RESTART, Routing.LOWER),
    Cause.TIMEOUT: Traits(Kind.DATA_PATH, Recovery.RESTART, Routing.LOWER),
    Cause.OVERLOADED: Traits(Kind.DATA_PATH, Recovery.NONE, Routing.LOWER),
    Cause.CANARY_FAILED: Traits(Kind.DATA_PATH, Recovery.RESTART, Routing.STOP),
    Cause.SPAWN_FAILED: Traits(Kind.START, Recovery.RESTART, Routing.STOP),
    Cause.PORT_TAKEN: Traits(
        Kind.START, Recovery.RESTART, Routing.STOP, hint="ss -ltnp shows who holds it; or change spec.port"
    ),
    Cause.MODEL_MISSING: Traits(
        Kind.START, Recovery.CHANGE, Routing.STOP, hint="is spec.modelPath mounted and readable on this node?"
    ),
    Cause.WEIGHTS_WRONG: Traits(
        Kind.START, Recovery.CHANGE, Routing.STOP, hint="spec.revision and the files at spec.modelPath differ"
    ),
    Cause.ARGUMENTS_REFUSED: Traits(Kind.START, Recovery.NEVER, Routing.STOP, hint="correct spec.engineArgs"),
    Cause.ENGINE_TOO_OLD: Traits(
        Kind.START, Recovery.NEVER, Routing.STOP, hint="upgrade SGLang in spec.python, then restart the group"
    ),
    Cause.MODEL_REFUSED: Traits(
        Kind.START, Recovery.NEVER, Routing.STOP,
        hint="check the id in spec.modelPath; a gated or private model needs a token (hub.tokenFile in node.yaml)",
    ),
    Cause.LOAD_TIMEOUT: Traits(
        Kind.START, Recovery.RESTART, Routing.STOP, hint="is spec.restart.loadDeadlineSeconds long enough?"
    ),
    Cause.HOST_LOST: Traits(Kind.MEMBERSHIP, Recovery.RESTART, Routing.STOP),
    Cause.HOST_REBOOTED: Traits(Kind.MEMBERSHIP, Recovery.NONE, Routing.STOP),
    Cause.REFUSED: Traits(Kind.MEMBERSHIP, Recovery.RESTART, Routing.STOP),
    Cause.SUPERSEDED: Traits(Kind.MEMBERSHIP, Recovery.RESTART, Routing.STOP),
    Cause.DRAINED: _PLANNED,
    Cause.DELETED: _PLANNED,
    Cause.MOVED: _PLANNED,
    Cause.DAEMON_STOPPED: _PLANNED,
    Cause.DAEMON_RESTARTED: _PLANNED,
    Cause.OPERATOR: _PLANNED,
    Cause.OTHER: Traits(Kind.PROCESS, Recovery.RESTART, Routing.STOP),
}  # fmt: skip

# reasons of StartFailed and ConfigError
_START = {
    "PortTaken": Cause.PORT_TAKEN,
    "ModelMissing": Cause.MODEL_MISSING,
    "WrongRevision": Cause.WEIGHTS_WRONG,
    "InvalidConfig": Cause.ARGUMENTS_REFUSED,
    "EngineTooOld": Cause.ENGINE_TOO_OLD,
    "HubRefused": Cause.MODEL_REFUSED,
}
# what torch and SGLang print when a device has no room left
_DEVICE_FULL = (
    "cuda out of memory",
    "hip out of memory",
    "cuda error: out of memory",
    "outofmemoryerror",
    "cudaerrormemoryallocation",
    "not enough memory. please try to increase --mem-fraction-static",
)
_SIGKILL = (-9, 137)  # 137: a shell or init in between
# by exit code: argparse's message, and a failed check in the package where SGLang validates its arguments
_ARGUMENT_ERRORS = {
    2: re.compile(r"^[\w .-]+: error: (.+)", re.MULTILINE),
    1: re.compile(r'^  File ".*/sglang/srt/arg_groups/.*\n(?:    .*\n)*((?:Value|Assertion)Error.*)', re.MULTILINE),
}
_QUOTED = 400  # characters


def traits(word: str) -> Traits:
    """What follows from a cause, also one that another version wrote."""
    return _TABLE[named(word)]


def explains(word: str, other: str) -> bool:
    """The one says why, and the other is an end that nobody could explain: it may have followed from the first."""
    known = traits(word)
    return traits(other).unexplained and not known.unexplained and known.kind not in (Kind.START, Kind.MEMBERSHIP)


def named(word: str) -> Cause:
    """The cause of a reason word; `other` where this version does not know it."""
    try:
        return Cause(word)
    except ValueError:
        return Cause.OTHER


@dataclass(frozen=True, slots=True)
class Evidence:
    """What was seen when a launch ended. `exit_code` is 0…255, or minus the signal; None where nobody knows.

    `output`: the engine's last lines; `oom_kills`: those of its cgroup since it began.
    """

    ordered: Cause | None = None
    exited: bool = False
    starting: bool = False  # the launch has not served yet
    exit_code: int | None = None
    oom_kills: int = 0
    output: str = ""
    xid: int | None = None
    start_reason: str = ""
    start_failed: bool = False


def argument_error(seen: Evidence) -> str:
    """Return the engine's complaint if it exited because of its arguments, else ""."""
    last = seen.output.rpartition("Traceback (most recent call last):")[2]  # earlier ones may have been handled
    for code, pattern in _ARGUMENT_ERRORS.items():
        if seen.exit_code in (code, None) and (found := pattern.search(last)):
            return found[1][:_QUOTED]
    return ""


def classify(seen: Evidence) -> Cause:
    """Return the most definite cause that the evidence supports."""
    if seen.ordered is not None:
        return seen.ordered
    if seen.xid is not None:
        return Cause.XID
    if seen.start_failed:
        return _START.get(seen.start_reason, Cause.SPAWN_FAILED)
    if seen.exited:
        if seen.oom_kills > 0 and (seen.exit_code is None or seen.exit_code in _SIGKILL):
            return Cause.OUT_OF_MEMORY
        said = seen.output.lower()
        if any(words in said for words in _DEVICE_FULL):
            return Cause.DEVICE_OUT_OF_MEMORY
        return Cause.ARGUMENTS_REFUSED if seen.starting and argument_error(seen) else Cause.CRASH
    return Cause.OTHER
