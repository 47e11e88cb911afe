"""Parses `--since` and `--until`. Times without a zone are local."""

import re
from datetime import datetime, time, timedelta
from typing import Annotated

import typer

from infctl.domain.errors import UsageError
lazy from infctl.cli.progress import parse_duration

Until = Annotated[str, typer.Option("--until", metavar="TIME", help="The end of the period (default: now).")]
MAX_DAYS = 400  # as long as the gateways keep sums
_DAYS_AGO = {"today": 0, "yesterday": 1}
_TIME_OF_DAY = re.compile(r"\d\d?:\d\d(:\d\d)?")
_HINT = "for example 15m, 7d, 14:00, yesterday, 2027-01-09 or '2027-01-09 14:00'"


def parse_period(since: str, until: str, default: timedelta, now: datetime) -> tuple[float, float | None]:
    """Return Unix milliseconds; None if it has no end. Without a start it is `default` long. Raises UsageError.

    `now` has no zone. A time of day is the last one before now, or for the end the first one after the start.
    """
    start = _parse_time(since, "--since", now) if since else None
    end = _parse_time(until, "--until", now) if until else None
    if start is None:
        start = (end or now) - default
    elif end is not None and _TIME_OF_DAY.fullmatch(until):
        end = datetime.combine(start, end.time())
        if end < start and (start + timedelta(days=1)).date() <= now.date():
            end += timedelta(days=1)
    if start >= (end or now):
        ending = f"--until is {end:%Y-%m-%d %H:%M:%S}" if end else "that is in the future"
        raise UsageError(f"the period is empty: --since is {start:%Y-%m-%d %H:%M:%S}, and {ending}", hint=_HINT)
    return start.timestamp() * 1000, end.timestamp() * 1000 if end else None


def _parse_time(text: str, flag: str, now: datetime) -> datetime:
    if text in _DAYS_AGO:
        return datetime.combine(now - timedelta(days=_DAYS_AGO[text]), time())
    try:
        if _TIME_OF_DAY.fullmatch(text):
            moment = datetime.combine(now, time.fromisoformat(text if text[2] == ":" else f"0{text}"))
            return moment if moment <= now else moment - timedelta(days=1)
        if "-" not in text:
            return datetime.fromtimestamp(now.timestamp() - parse_duration(text, flag, max_days=MAX_DAYS))
        return datetime.fromtimestamp(max(0.0, datetime.fromisoformat(text).timestamp()))
    except ValueError, OverflowError, UsageError:
        raise UsageError(f"{flag}: {text!r} is not a time, or an age of up to {MAX_DAYS}d", hint=_HINT) from None
