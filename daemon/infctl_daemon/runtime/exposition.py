"""Serves `/metrics` in Prometheus text format 0.0.4, or OpenMetrics 1.0 on request.

prometheus-client is not used because its encoder needs ten times the CPU. A response has at most `MAX_SERIES` series
of our own and reports how many were dropped. Encoding yields to the event loop between slices, so that it delays no
token frame by more than one slice.
"""

import asyncio
from collections.abc import Iterable, Iterator
from functools import lru_cache

from aiohttp import web

from infctl_daemon.runtime.metrics import Catalogue, Family, Histogram, Metric, MetricKind, Value

MAX_SERIES = 3000
SERIES_PER_SLICE = 250  # series
TEXT_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS_CONTENT_TYPE = "application/openmetrics-text; version=1.0.0; charset=utf-8"
EXPOSITION_METRICS = Catalogue("infctl_metrics_")
LEFT_OUT = EXPOSITION_METRICS.gauge(
    "left_out_series", f"Series dropped because a process exports at most {MAX_SERIES}."
)


async def metrics_response(request: web.Request, families: Iterable[Family], engine_text: str = "") -> web.Response:
    """`engine_text` is appended. It is in the text format, so with it the whole response is."""
    openmetrics = not engine_text and "application/openmetrics-text" in request.headers.get("accept", "")
    pieces = []
    for piece in encode_metrics(families, openmetrics=openmetrics):
        pieces.append(piece)
        await asyncio.sleep(0)
    body = "".join([*pieces, engine_text]).encode()
    return web.Response(
        body=body, headers={"content-type": OPENMETRICS_CONTENT_TYPE if openmetrics else TEXT_CONTENT_TYPE}
    )


def encode_metrics(families: Iterable[Family], *, openmetrics: bool, max_series: int = MAX_SERIES) -> Iterator[str]:
    """Yield the text in slices. `families` is read lazily; series beyond `max_series` are dropped from the end."""
    room = max_series - 1
    left_out = 0
    buffered = 0
    lines: list[str] = []
    for metric, rows in families:
        lines.append(_format_header(metric, openmetrics=openmetrics))
        size = len(metric.bounds) + 3 if metric.kind is MetricKind.HISTOGRAM else 1
        for labels, value in list(rows.items()):
            if room < size:
                left_out += size
                continue
            room -= size
            buffered += size
            lines.append(_format_series(metric, labels, value))
            if buffered >= SERIES_PER_SLICE:
                yield "".join(lines)
                lines = []
                buffered = 0
    lines.append(_format_header(LEFT_OUT, openmetrics=openmetrics) + _format_series(LEFT_OUT, (), left_out))
    yield "".join(lines) + ("# EOF\n" if openmetrics else "")


def _format_header(metric: Metric, *, openmetrics: bool) -> str:
    name = metric.name if openmetrics else metric.exported_name
    unit = f"# UNIT {name} {metric.unit}\n" if openmetrics and metric.unit else ""
    return f"# HELP {name} {metric.meaning}\n# TYPE {name} {metric.kind}\n{unit}"


def _format_series(metric: Metric, labels: tuple[str, ...], value: Value) -> str:
    pairs = _format_labels(metric.labels, labels) if labels else ""
    if not isinstance(value, Histogram):
        return f"{metric.exported_name}{{{pairs}}} {value}\n" if pairs else f"{metric.exported_name} {value}\n"
    name = metric.name
    bucket_prefix = f"{pairs}," if pairs else ""
    label_set = f"{{{pairs}}}" if pairs else ""
    lines = []
    count = 0
    for bound, bucket_count in zip((*value.bounds, "+Inf"), value.counts, strict=True):
        count += bucket_count
        lines.append(f'{name}_bucket{{{bucket_prefix}le="{bound}"}} {count}\n')
    return "".join(lines) + f"{name}_sum{label_set} {value.total}\n{name}_count{label_set} {count}\n"


@lru_cache(2 * MAX_SERIES)  # label sets rarely change between scrapes
def _format_labels(names: tuple[str, ...], values: tuple[str, ...]) -> str:
    return ",".join([f'{name}="{_escape(text)}"' for name, text in zip(names, values, strict=True)])


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
