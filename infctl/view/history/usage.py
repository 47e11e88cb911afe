"""The documents, table and CSV of `infctl usage`."""

import re
from bisect import bisect
from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import datetime, time, timedelta
from typing import Any

from infctl.store.histogram import Histogram, percentile_ms
from infctl.store.records.history import Sums
from infctl.store.stamp import text_of
from infctl.store.usage_sums import DAY, RETENTION, UsageTable, add_sums
from infctl.view.history.merge import round_period
from infctl.view.humanize import latency
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata

DIMENSIONS = ("hour", "day", "key", "model")
_HOUR = "%Y-%m-%d %H:%M%z"  # the offset tells apart an hour that comes twice
_DAY = "%Y-%m-%d"
_COUNTS = {
    "REQUESTS": "requests",
    "FAILED": "failed",
    "REFUSED": "refused",
    "CANCELLED": "cancelled",
    "PROMPT": "promptTokens",
    "CACHED": "cachedTokens",
    "OUTPUT": "outputTokens",
}
_LATENCIES = {
    "TTFT P50": "ttftP50Seconds",
    "TTFT P95": "ttftP95Seconds",
    "DURATION P50": "durationP50Seconds",
    "DURATION P95": "durationP95Seconds",
}
_WIDE_LATENCIES = {"TTFT P99": "ttftP99Seconds", "DURATION P99": "durationP99Seconds"}
_MONTHS = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
# what a spreadsheet would take for a formula, a number, a truth value or a date
_NOT_TEXT = re.compile(rf"[-+=@'#$(.\d\s]|(true|false)$|({_MONTHS})[a-z]*[-./ ]*\d[-./ \d]*$", re.IGNORECASE)


class UsageStatusView(View, frozen=True, kw_only=True):
    """The requests that started from `since` to before `until`. `hour`, `day`, `key` and `model` are null unless they
    were asked for; a key or model is "" if the request was refused before it was known.

    `requests` includes those that are `running`, with their tokens so far. `cut` of the `failed` ones lost their
    gateway, so their tokens are lower bounds. Percentiles are within 5 %; those of durations are of completed requests.
    """

    since: str
    until: str
    hour: str | None
    day: str | None
    key: str | None
    model: str | None
    requests: int
    running: int
    failed: int
    cut: int
    refused: int
    cancelled: int
    prompt_tokens: int
    cached_tokens: int
    output_tokens: int
    ttft_p50_seconds: float | None
    ttft_p95_seconds: float | None
    ttft_p99_seconds: float | None
    duration_p50_seconds: float | None
    duration_p95_seconds: float | None
    duration_p99_seconds: float | None


class UsageView(View, frozen=True, kw_only=True, tag_field="kind", tag="Usage"):
    """One row of `infctl usage`."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: UsageStatusView


CSV_FIELDS = UsageStatusView.__struct_encode_fields__


def list_midnights(since_ms: int, until_ms: int, now_ms: float) -> list[int]:
    """Return the local midnights within a period, as exactly as the sums allow."""
    today = datetime.combine(datetime.fromtimestamp(now_ms / 1000), time())
    midnights = (today - timedelta(days=days) for days in range(RETENTION[DAY] // DAY, -1, -1))
    rounded = (round_period(midnight.timestamp() * 1000, None, now_ms)[0] for midnight in midnights)
    return [midnight for midnight in rounded if since_ms < midnight < until_ms]


def usage_views(table: UsageTable, by: Collection[str], now_ms: float) -> list[UsageView]:
    """Return a view for each combination of `by`: in the order of time, and then the heaviest first."""
    totals: dict[tuple[str | None, ...], Sums] = defaultdict(Sums)
    midnights = (table.since_ms, *table.splits, min(table.until_ms, now_ms))
    for (start_ms, key, model), sums in table.sums.items():
        day_number = bisect(table.splits, start_ms)
        noon_ms = (midnights[day_number] + midnights[day_number + 1]) / 2  # a midnight may have been rounded down
        labels = {"hour": _format(start_ms, _HOUR), "day": _format(noon_ms, _DAY), "key": key, "model": model}
        add_sums(totals[tuple(labels[name] if name in by else None for name in DIMENSIONS)], sums)
    since = text_of(table.since_ms)
    until = text_of(min(table.until_ms, now_ms))
    views = []
    for (hour, day, key_name, model_name), sums in sorted(totals.items(), key=_sort_key):
        if not sums.requests:
            continue
        status = UsageStatusView(
            since=since,
            until=until,
            hour=hour,
            day=day,
            key=key_name,
            model=model_name,
            requests=sums.requests,
            running=sums.running,
            failed=sums.failed,
            cut=sums.cut,
            refused=sums.refused,
            cancelled=sums.cancelled,
            prompt_tokens=sums.prompt_tokens,
            cached_tokens=sums.cached_tokens,
            output_tokens=sums.output_tokens,
            ttft_p50_seconds=percentile_seconds(sums.ttft, 50),
            ttft_p95_seconds=percentile_seconds(sums.ttft, 95),
            ttft_p99_seconds=percentile_seconds(sums.ttft, 99),
            duration_p50_seconds=percentile_seconds(sums.duration, 50),
            duration_p95_seconds=percentile_seconds(sums.duration, 95),
            duration_p99_seconds=percentile_seconds(sums.duration, 99),
        )
        name = " ".join(filter(None, (hour, day, key_name, model_name))) or "-"
        views.append(
            UsageView(api_version=API_VERSION, metadata=Metadata(name=name, created_at=None), spec=None, status=status)
        )
    return views


def _sort_key(total: tuple[tuple[str | None, ...], Sums]) -> tuple[object, ...]:
    (hour, day, *names), sums = total
    return hour, day, -sums.prompt_tokens - sums.output_tokens, names


def _format(time_ms: float, pattern: str) -> str:
    return datetime.fromtimestamp(time_ms / 1000).astimezone().strftime(pattern)


def percentile_seconds(histogram: Histogram, percent: float) -> float | None:
    milliseconds = percentile_ms(histogram, percent)
    return None if milliseconds is None else round(milliseconds / 1000, 3)


def usage_table(statuses: Sequence[dict[str, Any]], by: Sequence[str], *, wide: bool) -> list[list[str]]:
    """Return the titles and then the rows. A `+` marks a lower bound."""
    latencies = _LATENCIES | _WIDE_LATENCIES if wide else _LATENCIES
    rows = [[*(name.upper() for name in by), *_COUNTS, *latencies]]
    for status in statuses:
        counts = [
            f"{status[name]}{'+' if status['cut'] and name == 'outputTokens' else ''}" for name in _COUNTS.values()
        ]
        times = [latency(status[name]) for name in latencies.values()]
        rows.append([*(status[name] or "-" for name in by), *counts, *times])
    return rows


def csv_row(status: dict[str, Any]) -> dict[str, Any]:
    """Put an apostrophe before a name that a spreadsheet would not leave as it is."""
    return status | {name: f"'{status[name]}" for name in ("key", "model") if _NOT_TEXT.match(status[name] or "")}
