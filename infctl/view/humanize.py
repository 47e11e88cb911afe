"""Human-readable times, durations and sizes. The current time is always an argument."""

from collections.abc import Sequence
from datetime import UTC, datetime

MAX_NAMES = 5  # names per message
_UNITS = (("B", 1), ("KiB", 2**10), ("MiB", 2**20), ("GiB", 2**30), ("TiB", 2**40))


def seconds_since(text: str, now: datetime) -> float | None:
    """Return the seconds from an RFC 3339 time to `now`, or None if it cannot be parsed."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return (now - moment).total_seconds()


def duration(seconds: float) -> str:
    """Format with at most two units: `45s`, `3m12s`, `5h03m`, `12d4h`."""
    whole = int(max(0.0, seconds))
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m{whole % 60:02d}s"
    if whole < 86400:
        return f"{whole // 3600}h{whole % 3600 // 60:02d}m"
    return f"{whole // 86400}d{whole % 86400 // 3600}h"


def latency(seconds: float | None) -> str:
    """Format with about two digits: `85ms`, `2.4s`, `24s`, `3m12s`, or `-` for None."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.0f}ms"
    return f"{seconds:.1f}s" if seconds < 10 else duration(round(seconds))


def age(text: str | None, now: datetime) -> str:
    """Format the age of a timestamp, or `-` if it is unknown."""
    seconds = seconds_since(text, now) if text else None
    return "-" if seconds is None else duration(seconds)


def size(count: int | None) -> str:
    if count is None:
        return "-"
    name, factor = next((u for u in reversed(_UNITS) if count >= u[1]), _UNITS[0])
    value = count / factor
    return f"{value:.0f}{name}" if value >= 10 or factor == 1 else f"{value:.1f}{name}"


def short(text: str | None, max_length: int) -> str:
    """Shorten text by eliding its middle. Not for names."""
    if not text:
        return "-"
    clean = "".join(c if c.isprintable() else " " for c in text)
    if len(clean) <= max_length:
        return clean
    head = (max_length - 1) // 2
    return f"{clean[:head]}…{clean[-(max_length - 1 - head) :]}"


def some_of(names: Sequence[str], separator: str = ", ") -> str:
    """Join the first few names, and count the others."""
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return separator.join(names[:MAX_NAMES]) + more


def clock(text: str, now: datetime) -> str:
    """Format a time in the zone of `now`, with the date unless it is today. Invalid input is returned unchanged."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return text
    local = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).astimezone(now.tzinfo)
    if local.date() == now.date():
        return f"{local:%H:%M:%S}.{local.microsecond // 1000:03d}"
    return f"{local:%Y-%m-%d %H:%M:%S}"


def reason_and_message(reason: str, message: str) -> str:
    """Join a reason and a message, unless the message already starts with the reason."""
    if not reason or message.startswith(reason):
        return message
    return f"{reason}: {message}" if message else reason
