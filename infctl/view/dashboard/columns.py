"""Dashboard columns for groups, and for streams and GPUs, which include live values."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from operator import attrgetter
from typing import Any

from infctl.view.dashboard.plots import bar
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import COLUMNS, Column
from infctl.view.humanize import age, duration, seconds_since, size
from infctl.view.kinds import Kind

_BAR_WIDTH = 8


def _format_group(document: Doc, _: datetime) -> str:
    group = document["status"]["group"] or "-"
    generation = document["live"]["generation"]
    text = f"{group}@{generation}" if generation else group
    if preparation := document["status"]["preparation"]:
        text += f" -> {preparation['group']}"
    return text


def _format_committed(document: Doc, _: datetime) -> str:
    live = document["live"]["committed"]
    return str(document["status"]["committedTokens"] if live is None else live)


def _format_rate(document: Doc, _: datetime) -> str:
    rate = document["live"]["rate"]
    return "-" if rate is None else f"{rate:.0f}/s"


def _format_deadline(document: Doc, now: datetime) -> str:
    """Format the time remaining until the request's deadline."""
    overdue = seconds_since(document["status"]["deadlineAt"] or "", now)
    running = document["status"]["finishReason"] is None and document["status"]["error"] is None
    return duration(-overdue) if overdue is not None and overdue < 0 and running else "-"


def _format_memory(document: Doc, _: datetime) -> str:
    gpu = document["live"]
    total = document["status"]["memoryBytes"]
    if gpu is None or gpu.memory_used is None or not total:
        return f"-/{size(total)}"
    return f"{bar(gpu.memory_used / total, _BAR_WIDTH)} {size(gpu.memory_used)}"


def _format_utilization(document: Doc, _: datetime) -> str:
    percent = getattr(document["live"], "utilization", None)
    return "-" if percent is None else f"{bar(percent / 100, _BAR_WIDTH)} {percent:3}%"


def _live_column(title: str, field: str, unit: str, divisor: int = 1) -> Column:
    def cell(document: Doc, _: datetime) -> str:
        value: Any = getattr(document["live"], field, None)
        return "-" if value is None else f"{value / divisor:.0f}{unit}"

    return Column(title, cell, right=True, sorts=False)


def _sort_by_record(columns: Iterable[Column], sort_by: dict[str, str]) -> tuple[Column, ...]:
    """Sort by attributes of the underlying record; building 20,000 documents would be too slow."""
    return tuple(
        replace(column, sort_by=attrgetter(*sort_by[column.title].split())) if column.sorts else column
        for column in columns
    )


_COLUMNS_BY_TITLE = {kind: {column.title: column for column in COLUMNS[kind]} for kind in (Kind.STREAM, Kind.GPU)}
_STREAM = _COLUMNS_BY_TITLE[Kind.STREAM]
_GPU = _COLUMNS_BY_TITLE[Kind.GPU]

# NOTES comes early, so that a narrow terminal shows it
GROUPS = sorted(COLUMNS[Kind.GROUP], key=lambda column: column.title not in ("NAME", "STATUS", "REASON", "NOTES"))
STREAMS = _sort_by_record(
    (
        _STREAM["STREAM"],
        _STREAM["STATUS"],
        Column("GROUP", _format_group),
        _STREAM["EPOCH"],
        Column("TOKENS", _format_committed, right=True),
        Column("RATE", _format_rate, right=True, sorts=False),
        _STREAM["MIGRATIONS"],
        _STREAM["AGE"],
        Column("DEADLINE", _format_deadline, right=True),
        _STREAM["CONTRACT"],
        _STREAM["MODEL"],
        *(column for column in COLUMNS[Kind.STREAM] if column.wide),
    ),
    {
        "STREAM": "stream", "STATUS": "state", "GROUP": "group", "EPOCH": "term attempt", "TOKENS": "committed",
        "MIGRATIONS": "migrations", "AGE": "started_at", "DEADLINE": "deadline_at", "CONTRACT": "contract",
        "MODEL": "model", "OWNER": "owner", "CLIENT": "principal", "LAUNCH": "launch", "PROMPT": "prompt_tokens",
        "REPLAYED": "replayed_tokens", "FINISH": "finish_reason", "ERROR": "error",
    },
)  # fmt: skip
GPUS = _sort_by_record(
    (
        _GPU["NODE"],
        _GPU["INDEX"],
        _GPU["NAME"],
        _GPU["STATE"],
        Column("UTIL", _format_utilization, sorts=False),
        Column("MEMORY", _format_memory),
        _live_column("TEMP", "temperature", "°C"),
        _live_column("POWER", "power", "W", 1000),
        _GPU["REASON"],
        _GPU["GROUPS"],
        Column("SINCE", lambda d, now: age(d["status"]["since"], now)),
        Column("MODEL", _GPU["MODEL"].cell, wide=True),
        Column("HELD", _GPU["HELD"].cell, wide=True),
        *(column for column in COLUMNS[Kind.GPU] if column.wide),
    ),
    {
        "NODE": "node", "INDEX": "index", "NAME": "name", "STATE": "state", "MEMORY": "record.memory_total",
        "REASON": "reason", "GROUPS": "groups", "SINCE": "record.since", "MODEL": "record.model",
        "HELD": "record.held", "PCI": "record.pci", "UUID": "record.uuid", "DRIVER": "driver",
        "DRIVER ACTION": "record.recovery_action", "ACTION": "record.action",
    },
)  # fmt: skip
