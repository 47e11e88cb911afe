"""The causes for which a launch ends, their consequences, and the classifier that picks one.

Invariants: every reason in a fault notice, status or event is a `Cause`; an unknown one is treated as `other` and
displayed unchanged; overload is never a fault. Callers only collect evidence; `classify` alone interprets it.
"""

import re
import signal
from dataclasses import dataclass
from enum import IntEnum, StrEnum


class Kind(StrEnum):
    """The layer where a fault showed. Planned exits and failed starts are not faults of a serving engine."""

    PROCESS = "process"
    PROGRESS = "progress"
    DATA_PATH = "data-path"
    DEVICE = "device"
    MEMBERSHIP = "membership"
    PLANNED = "planned"
    START = "start"


class Recovery(StrEnum):
    """Whether a restart helps."""

    RESTART = "restart"
    CHANGE = "change"  # rarely before the spec or the host changes: few attempts
    NEVER = "never"  # would fail again: the group fails at once
    NONE = "none"  # planned, or not a fault


class Cause(StrEnum):
    CRASH = "process-exited"  # includes an unrequested exit with code 0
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
    DAEMON_LIMIT = "daemon-limit"
    PORT_TAKEN = "port-taken"
    MODEL_MISSING = "model-missing"
    WEIGHTS_WRONG = "weights-wrong"
    ARGUMENTS_REFUSED = "arguments-refused"
    ENGINE_TOO_OLD = "engine-too-old"
    MODEL_REFUSED = "model-refused"
    MODEL_TOO_LARGE = "model-too-large"
    IMAGE_UNAVAILABLE = "image-unavailable"
    RANKS_UNSEEN = "ranks-unseen"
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


class Precedence(IntEnum):
    """How likely an exit came first among those of one launch. Clocks cannot tell, least of all across hosts."""

    UNKNOWN = 0
    FOLLOWED = 1  # it lost a peer
    FAILED = 2
    SIGNALLED = 3  # such as SIGSEGV; releases up to 0.4.0 also wrote this for a kill
    KILLED = 4  # by a signal from outside the engine


@dataclass(frozen=True, slots=True)
class Traits:
    """`unexplained`: a request or the load may have caused it, unless it was a kill (R8).

    `own_budget`: it has a restart budget separate from other failures.
    """

    kind: Kind
    recovery: Recovery
    unexplained: bool = False
    own_budget: bool = False
    hint: str = ""

    @property
    def planned(self) -> bool:
        return self.kind is Kind.PLANNED


_LOG_HINT = "check the end of the engine's log; infctl describe shows its path"
_PLANNED = Traits(Kind.PLANNED, Recovery.NONE)
_TRAITS: dict[Cause, Traits] = {
    Cause.CRASH: Traits(Kind.PROCESS, Recovery.RESTART, unexplained=True, hint=_LOG_HINT),
    Cause.OUT_OF_MEMORY: Traits(
        Kind.PROCESS, Recovery.RESTART, unexplained=True,
        hint="killed by the kernel's OOM killer: give the group more memory, or lower its request caps",
    ),
    Cause.DEVICE_OUT_OF_MEMORY: Traits(
        Kind.DEVICE, Recovery.RESTART, unexplained=True,
        hint="lower maxRunning or --mem-fraction-static; is another process on the same GPU?",
    ),
    Cause.XID: Traits(
        Kind.DEVICE, Recovery.RESTART, own_budget=True,
        hint="run infctl gpu ls to see the GPU, and infctl xid explain to look up the Xid",
    ),
    Cause.DEVICE: Traits(
        Kind.DEVICE, Recovery.NONE,
        hint="run infctl gpu ls for the required action; nothing starts on the GPU until then",
    ),
    Cause.HANG: Traits(Kind.PROGRESS, Recovery.RESTART, hint=_LOG_HINT),
    Cause.CONNECTION_CUT: Traits(Kind.DATA_PATH, Recovery.RESTART),
    Cause.TIMEOUT: Traits(Kind.DATA_PATH, Recovery.RESTART),
    Cause.OVERLOADED: Traits(Kind.DATA_PATH, Recovery.NONE),
    Cause.CANARY_FAILED: Traits(Kind.DATA_PATH, Recovery.RESTART),
    Cause.SPAWN_FAILED: Traits(Kind.START, Recovery.RESTART),
    Cause.DAEMON_LIMIT: Traits(
        Kind.START, Recovery.NONE,
        hint="check the daemon's disk space, memory, network and limit of open files; it keeps trying",
    ),
    Cause.PORT_TAKEN: Traits(Kind.START, Recovery.RESTART, hint="find its process with ss -ltnp, or change spec.port"),
    Cause.MODEL_MISSING: Traits(
        Kind.START, Recovery.CHANGE, hint="is spec.modelPath mounted and readable on this node?"
    ),
    Cause.WEIGHTS_WRONG: Traits(
        Kind.START, Recovery.CHANGE, hint="spec.revision and the files at spec.modelPath differ"
    ),
    Cause.ARGUMENTS_REFUSED: Traits(Kind.START, Recovery.NEVER, hint="correct spec.engineArgs"),
    Cause.ENGINE_TOO_OLD: Traits(
        Kind.START, Recovery.NEVER, hint="upgrade SGLang in spec.python, then restart the group"
    ),
    Cause.MODEL_REFUSED: Traits(
        Kind.START, Recovery.NEVER,
        hint="check the id in spec.modelPath; a gated or private model needs a token: run infctl cluster config "
        "set node.hub.tokenFile=@FILE, or set hub.tokenFile in node.yaml",
    ),
    Cause.MODEL_TOO_LARGE: Traits(
        Kind.START, Recovery.NEVER,
        hint="free space, for example with infctl models prune, or set hub.cacheDir in node.yaml to a larger disk",
    ),
    Cause.IMAGE_UNAVAILABLE: Traits(
        Kind.START, Recovery.RESTART,
        hint="check the image's name, and that the daemon's user can pull it with podman or Docker",
    ),
    Cause.RANKS_UNSEEN: Traits(
        Kind.START, Recovery.NEVER,
        hint="spec.python must run the engine as its own child; for a container, set spec.image instead",
    ),
    Cause.LOAD_TIMEOUT: Traits(Kind.START, Recovery.RESTART, hint="is spec.restart.loadDeadlineSeconds long enough?"),
    Cause.HOST_LOST: Traits(Kind.MEMBERSHIP, Recovery.RESTART),
    Cause.HOST_REBOOTED: Traits(Kind.MEMBERSHIP, Recovery.NONE),
    Cause.REFUSED: Traits(Kind.MEMBERSHIP, Recovery.RESTART),
    Cause.SUPERSEDED: Traits(Kind.MEMBERSHIP, Recovery.RESTART),
    Cause.DRAINED: _PLANNED,
    Cause.DELETED: _PLANNED,
    Cause.MOVED: _PLANNED,
    Cause.DAEMON_STOPPED: _PLANNED,
    Cause.DAEMON_RESTARTED: _PLANNED,
    Cause.OPERATOR: _PLANNED,
    Cause.OTHER: Traits(Kind.PROCESS, Recovery.RESTART),
}  # fmt: skip

# reasons of StartFailed and ConfigError
_START_CAUSES = {
    "PortTaken": Cause.PORT_TAKEN,
    "ModelMissing": Cause.MODEL_MISSING,
    "WrongRevision": Cause.WEIGHTS_WRONG,
    "InvalidConfig": Cause.ARGUMENTS_REFUSED,
    "EngineTooOld": Cause.ENGINE_TOO_OLD,
    "ImageUnavailable": Cause.IMAGE_UNAVAILABLE,
    "RanksUnseen": Cause.RANKS_UNSEEN,
    "HubRefused": Cause.MODEL_REFUSED,
    "ModelTooLarge": Cause.MODEL_TOO_LARGE,
}
# SGLang's advice when the weights leave too little of its share of the GPU for the KV cache
_SHARE_TOO_SMALL = re.compile(r"(?:increase|raise) --mem-fraction-static", re.IGNORECASE)
# How torch, Triton, cuBLAS, NCCL and SGLang report a full device. The words count only in a line that names an error,
# because SGLang also uses them in warnings, as in "to avoid out of memory".
_ERROR_LINE = re.compile(r"error|exception|failure", re.IGNORECASE)
_DEVICE_FULL = re.compile(rf"out.?of.?memory|alloc_failed|memoryallocation|{_SHARE_TOO_SMALL.pattern}", re.IGNORECASE)
# an illegal instruction, an illegal address and a failed assertion in a kernel, which a request can bring about
SOFTWARE_XIDS = frozenset({13, 31, 43})
_SIGKILL = (-9, 137)  # 137: a shell or init in between
# by exit code: argparse's message, and a failed check in the package where SGLang validates its arguments
_ARGUMENT_ERRORS = {
    2: re.compile(r"^[\w .-]+: error: (.+)", re.MULTILINE),
    1: re.compile(r'^  File ".*/sglang/srt/arg_groups/.*\n(?:    .*\n)*((?:Value|Assertion)Error.*)', re.MULTILINE),
}
# what SGLang's main process prints before it kills its children and itself
_CHILD_FAILED = re.compile(r"sigquit received|received sigquit|died during initialization|warmup error", re.IGNORECASE)
_EXCEPTION = "hit an exception"  # after this, too, SGLang may kill its own processes
_FATAL_SIGNAL = "Fatal Python error"  # by faulthandler
_TERMINATED = "SIGTERM received."  # SGLang then finishes its requests, and exits with code 0
_CHILD_EXIT = re.compile(r"Subprocess .* crashed with exit code (-?\d+)")  # by SGLang's watchdog
_OUTSIDE_SIGNALS = (-1, -2, -9, -15)  # HUP, INT, KILL and TERM; no fault of a process raises them
_TRACEBACK = "Traceback (most recent call last):"
# the innermost frame of a traceback, and the type of the exception below it
_RAISED = re.compile(
    r'^  File "(?:.*/)?(?P<file>[\w.-]{1,80})", line (?P<line>\d+).*\n(?:    .*\n)*(?P<type>[\w.]{1,80})(?::|$)',
    re.MULTILINE,
)
# what a rank prints when another one is gone: Gloo, NCCL and the simulator
_PEER_LOST = ("closed by peer", "reset by peer", "remote process exited", "a peer of this process is gone")
_SIGABRT = -6  # NCCL's watchdog aborts a rank whose peer is gone
_MAX_QUOTED_CHARACTERS = 400


def traits(reason: str) -> Traits:
    """Return the traits of a cause, including one written by another version."""
    return _TRAITS[parse_cause(reason)]


def find_hint(reason: str, evidence: str) -> str:
    """Return what to do about a launch's end. `evidence` quotes the exception of a start that failed."""
    if reason == Cause.DEVICE_OUT_OF_MEMORY and _SHARE_TOO_SMALL.search(evidence):
        return "the KV cache does not fit: raise --mem-fraction-static, or use more GPUs; is another process on them?"
    return traits(reason).hint


def explains(reason: str, other: str) -> bool:
    """Check whether cause `reason` may be the root cause of the unexplained exit `other`."""
    reason_traits = traits(reason)
    return (
        traits(other).unexplained
        and not reason_traits.unexplained
        and reason_traits.kind not in (Kind.START, Kind.MEMBERSHIP)
    )


def parse_cause(reason: str) -> Cause:
    """Parse a reason; unknown ones become `other`."""
    try:
        return Cause(reason)
    except ValueError:
        return Cause.OTHER


@dataclass(frozen=True, slots=True)
class Evidence:
    """Observations at the end of a launch. `exit_code` is 0…255, minus the signal, or None if unknown.

    `output` is the engine's last lines; `oom_kills` counts OOM kills in its cgroup.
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


def argument_error(evidence: Evidence) -> str:
    """Return the engine's complaint if it exited because of its arguments, else ""."""
    last_traceback = evidence.output.rpartition(_TRACEBACK)[2]  # earlier ones may have been handled
    for code, pattern in _ARGUMENT_ERRORS.items():
        if evidence.exit_code in (code, None) and (match := pattern.search(last_traceback)):
            return match[1][:_MAX_QUOTED_CHARACTERS]
    return ""


def find_exception(output: str) -> str:
    """Return the line that names the engine's first exception, or "". Later ones often only report that one."""
    for traceback in output.split(_TRACEBACK)[1:]:
        lines = [line for line in traceback.splitlines() if line[:1].strip()]
        if lines:
            return lines[0][:_MAX_QUOTED_CHARACTERS]
    return ""


def locate_exception(output: str) -> str:
    """Return the type and place of the exception that ended an engine, or "". Its message might quote a prompt."""
    _, marker, after_marker = output.partition(_EXCEPTION)
    match = _RAISED.search(after_marker if marker else output.rpartition(_TRACEBACK)[2])
    return f"{match['type']} at {match['file']}:{match['line']}" if match else ""


def child_failed(output: str) -> bool:
    """Check whether the engine's last lines say that its main process is ending it because a child failed."""
    return _CHILD_FAILED.search(output) is not None


def precedence(exit_code: int | None, output: str) -> Precedence:
    """Rate an exit by its status and the engine's last lines."""
    last_traceback = output.rpartition(_TRACEBACK)[2].lower()
    lost_peer = any(phrase in last_traceback for phrase in _PEER_LOST)
    has_own_exception = _EXCEPTION in output and not lost_peer
    before_cleanup, *cleanup = _CHILD_FAILED.split(output, maxsplit=1)
    child_codes = {int(code) for code in _CHILD_EXIT.findall(before_cleanup)}
    has_reported_signal = _TERMINATED in before_cleanup or not child_codes.isdisjoint(_OUTSIDE_SIGNALS)
    if has_reported_signal and not has_own_exception:
        return Precedence.KILLED
    if not has_own_exception and not cleanup and exit_code is not None and exit_code < 0 and exit_code != _SIGABRT:
        return Precedence.KILLED if exit_code in _OUTSIDE_SIGNALS else Precedence.SIGNALLED
    return Precedence.FOLLOWED if lost_peer else Precedence.FAILED


def guess_exit_code(output: str) -> int:
    """Stand in for a status that is lost. An engine logs its crash, but cannot log that it is killed."""
    return -signal.SIGSEGV if _FATAL_SIGNAL in output else -signal.SIGKILL


def was_killed(reason: str, exit_precedence: int) -> bool:
    """Check whether a signal from outside ended the engine, other than that of the OOM killer."""
    return reason == Cause.CRASH and exit_precedence == Precedence.KILLED


def is_external(reason: str, exit_precedence: int) -> bool:
    """Check whether a launch's end says nothing about its requests, its load or its template."""
    is_circumstance = traits(reason).kind is Kind.MEMBERSHIP or traits(reason).recovery is Recovery.NONE
    return is_circumstance or was_killed(reason, exit_precedence)


def is_unexplained(reason: str, exit_precedence: int, xid: int | None = None) -> bool:
    """Check whether a request or the load may have ended a launch."""
    if reason == Cause.XID:
        return xid in SOFTWARE_XIDS
    return traits(reason).unexplained and not is_external(reason, exit_precedence)


def classify(evidence: Evidence) -> Cause:
    """Return the most definite cause that the evidence supports."""
    if evidence.ordered is not None:
        return evidence.ordered
    if evidence.xid is not None:
        return Cause.XID
    if evidence.start_failed:
        return _START_CAUSES.get(evidence.start_reason, Cause.SPAWN_FAILED)
    if evidence.exited:
        if evidence.oom_kills > 0 and (evidence.exit_code is None or evidence.exit_code in _SIGKILL):
            return Cause.OUT_OF_MEMORY
        is_kill = precedence(evidence.exit_code, evidence.output) is Precedence.KILLED
        has_survived_its_errors = is_kill and _EXCEPTION not in evidence.output
        error_lines = filter(_ERROR_LINE.search, evidence.output.splitlines())
        if not has_survived_its_errors and any(map(_DEVICE_FULL.search, error_lines)):
            return Cause.DEVICE_OUT_OF_MEMORY
        return Cause.ARGUMENTS_REFUSED if evidence.starting and argument_error(evidence) else Cause.CRASH
    return Cause.OTHER
