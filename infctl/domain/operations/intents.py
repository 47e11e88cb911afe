"""Decides whether an intent should still be executed. Times are epoch milliseconds.

Invariants: an intent that was not started in time never starts; a restarted daemon resumes one only before its
deadline; an intent for another generation has expired.
"""

from dataclasses import dataclass
from enum import StrEnum


class IntentKind(StrEnum):
    DRAIN = "drain"
    UNDRAIN = "undrain"
    RESTART = "restart"
    CORDON = "cordon"
    UNCORDON = "uncordon"
    CLEAR = "clear"  # close GPU findings that nothing else closes
    CANCEL = "cancel"
    MIGRATE = "migrate"
    BUMP = "bump"
    DRILL = "drill"  # an injected fault, if the policy allows it


class State(StrEnum):
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    EXPIRED = "expired"


CLOSED = frozenset({State.DONE, State.FAILED, State.EXPIRED})
# executed by daemons; the CLI applies cordons and bumps itself, in the transaction that writes them
FOR_DAEMONS = frozenset({IntentKind.DRAIN, IntentKind.UNDRAIN, IntentKind.RESTART, IntentKind.CLEAR, IntentKind.DRILL})
# executed by the gateways that own the streams; `generation` is then the stream's term
FOR_GATEWAYS = frozenset({IntentKind.CANCEL, IntentKind.MIGRATE})


@dataclass(frozen=True, slots=True)
class Begin:
    """Execute it from the start."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A previous run of this process started it."""


@dataclass(frozen=True, slots=True)
class Leave:
    """It is already closed."""


@dataclass(frozen=True, slots=True)
class Expire:
    why: str


Verdict = Begin | Resume | Leave | Expire


def judge(
    *,
    generation: int,
    not_after_ms: float,
    now_ms: float,
    current: int,
    state: str = "",
    deadline_ms: float = 0.0,
) -> Verdict:
    """Compare the intent's `generation` with the `current` one (0 for a node); `state` is our last stored status."""
    if state in CLOSED:
        return Leave()
    if state == State.RUNNING:
        # a daemon that returns late must not stop a group that has long since moved on
        if deadline_ms and now_ms > deadline_ms:
            return Expire(
                f"its deadline passed {_format_duration(now_ms - deadline_ms)} ago while it was not being executed"
            )
        return Resume()
    if now_ms > not_after_ms:
        return Expire(f"its start deadline passed {_format_duration(now_ms - not_after_ms)} ago")
    if generation != current:
        return Expire(f"it targets generation {generation}, but the current one is {current}")
    return Begin()


def _format_duration(ms: float) -> str:
    seconds = max(0.0, ms / 1000.0)
    for size, unit in ((86400.0, "d"), (3600.0, "h"), (60.0, "min")):
        if seconds >= size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
