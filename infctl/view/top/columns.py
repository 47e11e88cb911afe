"""The columns of `infctl top`, which the dashboard also uses."""

from collections.abc import Callable
from datetime import datetime
from typing import Any

from infctl.view.documents.build import Doc
from infctl.view.documents.columns import GROUP_STATUS, Column
from infctl.view.humanize import age, size
from infctl.view.state.gpus import short_name
from infctl.view.top.loads import TopKind


def _status_getter(key: str) -> Callable[[Doc], Any]:
    return lambda document: document["status"][key]


def _plain(title: str, key: str, text: Callable[[Any], str] = str, *, wide: bool = False, right: bool = True) -> Column:
    """Make a column of a field of the status; an unknown value is a dash."""

    def cell(document: Doc, now: datetime) -> str:
        value = document["status"][key]
        return "-" if value is None else text(value)

    return Column(title, cell, wide, right, sort_by=_status_getter(key))


def _seconds(title: str, key: str) -> Column:
    """Make a column of durations such as `85ms` and `1.20s`."""
    return _plain(title, key, lambda value: f"{value * 1000.0:.0f}ms" if value < 1.0 else f"{value:.2f}s")


def _fraction(title: str, used_key: str, total_key: str, *, memory: bool = False) -> Column:
    """Make a column of fractions such as `3/12`; unknown values are dashes."""

    def cell(document: Doc, now: datetime) -> str:
        used = document["status"][used_key]
        total = document["status"][total_key]
        if memory:
            return f"{size(used)}/{size(total)}" if used is not None else f"-/{size(total)}"
        return f"{'-' if used is None else used}/{'-' if total is None else total}"

    return Column(title, cell, right=True, sort_by=_status_getter(used_key))


def _unit(title: str, key: str, unit: str) -> Column:
    return _plain(title, key, lambda value: f"{value:.0f}{unit}")


def _percent(title: str, key: str, *, wide: bool = False) -> Column:
    return _plain(title, key, lambda value: f"{value:.0%}", wide=wide)


_NAME = Column("NAME", lambda d, _: str(d["metadata"]["name"]))
_STREAMS = _plain("STREAMS", "streams")
_RATE = _plain("TOKENS/S", "tokensPerSecond")

COLUMNS: dict[TopKind, tuple[Column, ...]] = {
    TopKind.NODES: (
        _NAME,
        _plain("STATUS", "phase", right=False),
        _plain("GROUPS", "groups"),
        _STREAMS,
        _RATE,
        _plain("GPUS", "gpus"),
        _fraction("GPU MEMORY", "gpuMemoryUsedBytes", "gpuMemoryBytes", memory=True),
        _unit("MAX TEMP", "hottestGpuCelsius", "°C"),
        _unit("POWER", "gpuPowerWatts", "W"),
    ),
    TopKind.POOLS: (
        _NAME,
        _plain("READY", "groups"),
        _STREAMS,
        _RATE,
        _percent("CACHED", "cacheHitRatio"),
        _percent("CONTEXTS/KV", "liveContextRatio"),
        _plain("WAITING", "waitingForTurn"),
        _plain("CONTEXT TOKENS", "liveContextTokens", wide=True),
        _plain("KV TOKENS", "cacheTokens", wide=True),
    ),
    TopKind.GROUPS: (
        _NAME,
        GROUP_STATUS,
        _fraction("STREAMS", "streams", "capacity"),
        _RATE,
        _seconds("TTFT p50", "firstTokenSeconds"),
        _seconds("TTFT p95", "firstTokenP95Seconds"),
        _seconds("ITL p50", "betweenTokensSeconds"),
        _percent("CACHED", "cacheHitRatio"),
        _percent("PREDICTED", "predictedCacheHitRatio"),
        Column(
            "OLDEST", lambda d, now: age(d["status"]["oldestAt"], now), right=True, sort_by=_status_getter("oldestAt")
        ),
        _plain("POOL", "pool", wide=True, right=False),
        _plain("TOKENS", "tokensInFlight", wide=True),
        _percent("CONTEXTS/KV", "liveContextRatio", wide=True),
    ),
    TopKind.GPUS: (
        _plain("NODE", "node", right=False),
        _plain("INDEX", "index"),
        Column("NAME", lambda d, _: short_name(d["metadata"]["name"])),
        _plain("STATE", "state", right=False),
        _fraction("MEMORY", "memoryUsedBytes", "memoryBytes", memory=True),
        _unit("TEMP", "celsius", "°C"),
        _unit("POWER", "powerWatts", "W"),
        _unit("LIMIT", "powerLimitWatts", "W"),
        Column("GROUPS", lambda d, _: ",".join(d["status"]["groups"]) or "-"),
        _plain("THROTTLED BY", "clocksHeldBy", wide=True, right=False),
    ),
    TopKind.GATEWAYS: (
        _NAME,
        _STREAMS,
        _plain("QUEUED", "queued"),
        _RATE,
        _plain("REJECTED", "refused"),
        _plain("QUARANTINED", "keptOut"),
        _plain("RETRIES LEFT", "retriesLeft"),
        _plain("JOURNAL LAG", "journalLag"),
        _seconds("DATA AGE", "snapshotAgeSeconds"),
    ),
    TopKind.KEYS: (
        _NAME,
        _plain("MODEL", "model", right=False),
        _STREAMS,
        _plain("REQUESTS", "requests"),
        _plain("REFUSED", "refused"),
        _plain("FAILED", "failed"),
        _plain("PROMPT", "promptTokens"),
        _plain("CACHED", "cachedTokens"),
        _plain("OUTPUT", "outputTokens"),
    ),
}
