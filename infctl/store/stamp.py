"""Wall-clock timestamps and time-ordered ids for records."""

import os
import time
from datetime import UTC, datetime

from infctl.domain.ids import base32

_YEAR_9999 = datetime(9999, 1, 1, tzinfo=UTC).timestamp()


def now_text() -> str:
    """Return the current time as RFC 3339 UTC with milliseconds."""
    return text_of(now_ms())


def text_of(epoch_ms: float) -> str:
    """Format epoch milliseconds as RFC 3339 UTC. A deadline beyond the format's range becomes the year 9999."""
    return (
        datetime.fromtimestamp(min(epoch_ms / 1000.0, _YEAR_9999), UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )


def ms_of(text: str) -> float:
    """Parse RFC 3339 into epoch milliseconds. Raises ValueError."""
    return datetime.fromisoformat(text).timestamp() * 1000.0


def now_ms() -> float:
    return time.time() * 1000.0


def event_id() -> str:
    """Make a time-ordered id: milliseconds followed by random bits."""
    return "e" + base32(int(now_ms()).to_bytes(6, "big") + os.urandom(6), 19)


def fault_id() -> str:
    return "f" + base32(int(now_ms()).to_bytes(6, "big") + os.urandom(4), 16)


def intent_id() -> str:
    return "i" + base32(int(now_ms()).to_bytes(6, "big") + os.urandom(6), 19)
