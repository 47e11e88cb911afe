"""Per-request gateway options. They are headers, so that every client library can send them.

    x-infctl-recovery: require      reject the request if it could not continue on another worker
    x-infctl-resume: on             keep generating for a grace period after a disconnect
    x-infctl-stream-ids: on | off   send SSE event ids and comments, whatever `streamIds` says
    x-infctl-journal: off | interval | sync
    x-infctl-priority: interactive | standard | batch
    x-infctl-deadline: SECONDS      fail after this long; at most the gateway's cap, if it has one
    x-infctl-session: TEXT          requests with the same text go to the same group
    idempotency-key: TEXT           a second request with the same key joins the first

The body may also have `"recovery": "require"`. An invalid value is rejected, never ignored.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import lru_cache

from infctl.domain.routing.queues.admission import Priority
from infctl_daemon.gateway.errors import invalid

MAX_KEY_LENGTH = 255  # the usual limit of APIs with idempotency keys
STREAM_IDS = "x-infctl-stream-ids"


class JournalMode(StrEnum):
    """When committed tokens are written to etcd."""

    OFF = "off"
    INTERVAL = "interval"
    SYNC = "sync"  # before a client sees them


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """`journal` None means the gateway's default. `deadline` is in seconds; 0 means none."""

    recovery_required: bool = False
    resume: bool = False
    journal: JournalMode | None = None
    priority: Priority = Priority.STANDARD
    deadline: float = 0.0
    key: str = ""
    session: str = ""


def read_options(headers: Mapping[str, str], recovery: str | None = None) -> RequestOptions:
    """Parse the options. `recovery` is the body's field. Raises ClientError naming the invalid header."""
    header = headers.get
    wants_ids(headers, default=False)  # reject a bad value before anything is generated
    options = _parse_options(
        recovery or header("x-infctl-recovery", ""),
        header("x-infctl-resume", "off"),
        header("x-infctl-journal", ""),
        header("x-infctl-priority", Priority.STANDARD),
        header("x-infctl-deadline", ""),
    )
    key = header("idempotency-key", "")
    session = header("x-infctl-session", "")
    if key or session:
        return replace(
            options, key=_check_text(key, "idempotency-key"), session=_check_text(session, "x-infctl-session")
        )
    return options


def wants_ids(headers: Mapping[str, str], *, default: bool) -> bool:
    """Return whether a client gets SSE event ids and comments. Raises ClientError."""
    if value := headers.get(STREAM_IDS):
        return _parse_switch(value, STREAM_IDS)
    return default or headers.get("x-infctl-resume", "").lower() == "on"


@lru_cache(256)
def _parse_options(recovery: str, resume: str, journal: str, priority: str, deadline: str) -> RequestOptions:
    """Parse the header values. Cached, because clients use few distinct combinations."""
    return RequestOptions(
        recovery_required=_parse_recovery(recovery),
        resume=_parse_switch(resume, "x-infctl-resume"),
        journal=_parse_journal(journal),
        priority=_parse_priority(priority),
        deadline=_parse_seconds(deadline, "x-infctl-deadline"),
    )


def _parse_recovery(value: str) -> bool:
    if value not in ("", "best-effort", "require"):
        raise invalid(f"recovery must be best-effort or require, not {value[:40]!r}", "recovery")
    return value == "require"


def _parse_switch(value: str, name: str) -> bool:
    if (value := value.lower()) not in ("on", "off"):
        raise invalid(f"{name} must be on or off, not {value[:40]!r}", name)
    return value == "on"


def _parse_journal(value: str) -> JournalMode | None:
    if not value:
        return None
    try:
        return JournalMode(value)
    except ValueError:
        raise invalid(
            f"x-infctl-journal must be off, interval or sync, not {value[:40]!r}", "x-infctl-journal"
        ) from None


def _parse_priority(value: str) -> Priority:
    try:
        return Priority(value)
    except ValueError:
        names = ", ".join(Priority)
        raise invalid(f"x-infctl-priority must be one of {names}, not {value[:40]!r}", "x-infctl-priority") from None


def _parse_seconds(value: str, name: str) -> float:
    if not value:
        return 0.0
    try:
        seconds = float(value)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise invalid(f"{name} must be a positive number of seconds, not {value[:40]!r}", name)
    return seconds


def _check_text(value: str, name: str) -> str:
    if len(value) > MAX_KEY_LENGTH or not value.isprintable():
        raise invalid(f"{name} must have at most {MAX_KEY_LENGTH} printable characters", name)
    return value
