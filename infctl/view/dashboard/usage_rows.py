"""The dashboard's tables from the request history: models by minute and by hour, keys, and single requests."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from infctl.store.histogram import percentile_ms
from infctl.store.records.history import RequestRow, Sums
from infctl.store.stamp import text_of
from infctl.store.usage_sums import HOUR, UsageTable, add_sums, floor_to
from infctl.view.dashboard.last_hour import (
    ALL_MODELS,
    METRICS,
    LastHour,
    Metric,
    format_amount,
    format_ms,
    measure_cache_hits,
)
from infctl.view.dashboard.model_panel import name_model
from infctl.view.dashboard.plots import bar, draw_sparkline
from infctl.view.dashboard.row import Row
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import Column
from infctl.view.history.requests import REQUEST_COLUMNS, request_view
from infctl.view.humanize import age, some_of
from infctl.view.models.base import as_document
from infctl.view.state.snapshot import Snapshot

HOURS = 24
_VALUE_WIDTH = len("546ms")
_MIN_SPARKLINE_WIDTH = 10  # beside a value; three minutes in each column of dots
_MARGINS = 3  # a table's cursor, mark and scroll bar
_GAP = 2  # between its columns


@dataclass(slots=True)
class Usage:
    """What the history has last answered. Each part is None or empty until a view has needed it."""

    last_hour: LastHour | None = None
    model_figures: dict[str, dict[str, object]] = field(default_factory=dict)
    key_rows: list[Row] = field(default_factory=list)
    request_rows: list[Row] = field(default_factory=list)


def find_first_hour(now_ms: float) -> int:
    return floor_to(now_ms, HOUR) - (HOURS - 1) * HOUR


def _make_row(name: str, **status: object) -> Row:
    return Row(("", name), {"kind": "Usage", "metadata": {"name": name}, "spec": None, "status": status})


def _column(title: str, key: str, text: Callable[[Any], str] = format_amount, **options: bool) -> Column:
    def cell(document: Doc, _: datetime) -> str:
        value = document["status"][key]
        return "-" if value is None else text(value)

    return Column(title, cell, sort_by=lambda document: document["status"][key], **{"right": True} | options)


def list_last_hour_rows(snapshot: Snapshot, hour: LastHour | None) -> list[Row]:
    """Return a row for each model that is served or was asked for. Unless there is just one, their sum comes first."""
    if hour is None:
        return []
    models = {pool.model for pool in snapshot.pools.values()} | hour.models
    if len(models) != 1:
        models.add(ALL_MODELS)
    return [_make_row(model) for model in sorted(models)]


def list_last_hour_columns(rows: Iterable[Row], hour: LastHour, minute_ms: int | None, width: int) -> list[Column]:
    """Share the width among the metrics' sparklines. If there is room, each has its value at `minute_ms` too."""
    longest_name = max((len(name_model(row.name)) for row in rows), default=0)
    name_width = min(max(longest_name, len("MODEL ")), width // 4)
    cell_width = max(1, (width - _MARGINS - name_width) // len(METRICS) - _GAP)
    has_values = cell_width > _VALUE_WIDTH + _MIN_SPARKLINE_WIDTH
    index = hour.find_index(minute_ms)

    def make_column(metric: Metric) -> Column:
        def cell(document: Doc, _: datetime) -> str:
            values = hour.measure(document["metadata"]["name"], metric)
            figure = f"{metric.format(values[index]):<{_VALUE_WIDTH}} " if has_values else ""
            return figure + draw_sparkline(values, cell_width - len(figure), metric.least_top)

        return Column(metric.column, cell, sort_by=lambda d: hour.measure(d["metadata"]["name"], metric)[index])

    name = Column("MODEL", lambda d, _: _fit_name(name_model(d["metadata"]["name"]), name_width))
    return [name, *map(make_column, METRICS)]


def _fit_name(name: str, width: int) -> str:
    """Leave out the organisation first and then the end, because family and size tell models apart."""
    if len(name) > width:
        name = name.rpartition("/")[2]
    return name.ljust(width) if len(name) <= width else f"{name[: width - 1]}…"


def _summarise(parts: Iterable[Sums]) -> dict[str, float | None]:
    total = Sums()
    for sums in parts:
        add_sums(total, sums)
    return {
        "requests": total.requests,
        "errors": total.failed + total.refused,
        "prompt": total.prompt_tokens,
        "cached": measure_cache_hits(total),
        "output": total.output_tokens,
        "ttftP50": percentile_ms(total.ttft, 50),
        "ttftP95": percentile_ms(total.ttft, 95),
        "durationP95": percentile_ms(total.duration, 95),
    }


def summarise_models(usage: UsageTable) -> dict[str, dict[str, object]]:
    by_model: dict[str, dict[int, Sums]] = defaultdict(lambda: defaultdict(Sums))
    for (hour_ms, _, model), sums in usage.sums.items():
        by_model[model][hour_ms] = sums
    hours = range(usage.since_ms, usage.since_ms + HOURS * HOUR, HOUR)
    return {
        model: {**_summarise(by_hour.values()), "hours": tuple(by_hour[start].requests for start in hours)}
        for model, by_hour in by_model.items()
        if model
    }


def list_model_rows(pools: Iterable[Row], figures: dict[str, dict[str, object]]) -> list[Row]:
    """Return a row for each model that one of `pools` serves, or that has `figures` from `summarise_models`."""
    pools_by_model: dict[str, list[Doc]] = defaultdict(list)
    for pool in pools:
        pools_by_model[pool.document["spec"]["model"]].append(pool.document)
    rows = []
    for model in sorted({*pools_by_model, *figures}):
        statuses = [pool["status"] for pool in pools_by_model[model]]
        rows.append(
            _make_row(
                model,
                phase=",".join(sorted({status["phase"] for status in statuses})) or "Removed",
                ready=f"{sum(status['ready'] for status in statuses)}/{sum(status['groups'] for status in statuses)}",
                pools=some_of([pool["metadata"]["name"] for pool in pools_by_model[model]], ",") or None,
                **figures.get(model, dict.fromkeys((*_summarise(()), "hours"))),
            )
        )
    return rows


def list_key_rows(usage: UsageTable, last_uses: dict[str, int]) -> list[Row]:
    """Return a row for each key that was ever used: those with the most tokens first."""
    by_key: dict[str, dict[str, Sums]] = defaultdict(dict, {key: {} for key in last_uses})
    tokens: dict[str, int] = defaultdict(int)
    for (_, key, model), sums in usage.sums.items():
        by_key[key][model] = sums
        tokens[key] += sums.prompt_tokens + sums.output_tokens
    all_tokens = max(1, sum(tokens.values()))
    return [
        _make_row(
            key,
            share=tokens[key] / all_tokens,
            lastUse=text_of(last_uses[key]) if key in last_uses else None,
            models=",".join(sorted(filter(None, by_key[key]))) or None,
            **_summarise(by_key[key].values()),
        )
        for key in sorted(by_key, key=lambda key: (-tokens[key], key))
    ]


def list_request_rows(requests: Iterable[RequestRow]) -> list[Row]:
    return [Row(("", request.id), as_document(request_view(request))) for request in requests]


_REQUESTS = _column("REQUESTS", "requests")
_ERRORS = _column("ERRORS", "errors")
_TOKENS = _column("PROMPT", "prompt"), _column("OUTPUT", "output"), _column("CACHED", "cached", "{:.0%}".format)
_TTFT_P50 = _column("TTFT P50", "ttftP50", format_ms)
_TTFT_P95 = _column("TTFT P95", "ttftP95", format_ms)
_DURATION_P95 = _column("DURATION P95", "durationP95", format_ms)
MODEL_COLUMNS = (
    Column("MODEL", lambda d, _: str(d["metadata"]["name"])),
    _column("STATUS", "phase", str, right=False),
    _column("READY", "ready", str),
    _REQUESTS,
    _column("BY HOUR", "hours", lambda hours: draw_sparkline(hours, HOURS // 2), right=False, sorts=False),
    _ERRORS,
    _TTFT_P95,
    *_TOKENS,
    _TTFT_P50,
    _DURATION_P95,
    _column("POOLS", "pools", str, right=False, flex=True),
)
KEY_COLUMNS = (
    Column("KEY", lambda d, _: d["metadata"]["name"] or "(no key)"),
    _column("TOKEN SHARE", "share", lambda share: f"{bar(share, 8)} {share:4.0%}", right=False),
    _REQUESTS,
    _ERRORS,
    _TTFT_P95,
    Column(
        "LAST USE",
        lambda d, now: age(d["status"]["lastUse"], now),
        right=True,
        sort_by=lambda d: d["status"]["lastUse"],
    ),
    *_TOKENS,
    _TTFT_P50,
    _DURATION_P95,
    _column("MODELS", "models", str, right=False, flex=True),
)
_SECONDS = {"TTFT": "ttftSeconds", "DURATION": "durationSeconds", "QUEUED": "queuedSeconds"}


def _sort_by_seconds(column: Column) -> Column:
    return replace(column, sort_by=lambda document: document["status"][_SECONDS[column.title]])


SLOW_REQUEST_COLUMNS = tuple(
    _sort_by_seconds(column) if column.title in _SECONDS else column for column in REQUEST_COLUMNS
)
