"""Metric definitions and in-memory counters and histograms.

A metric's name ends in its unit. Values are updated in the event loop, without locks. Values that the process already
tracks are not stored here, but read at scrape time.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import product

# from one frame to a model reload
DURATION_BUCKETS = (0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0)


class MetricKind(StrEnum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True, eq=False)
class Metric:
    """A metric family. Counters are exported with `_total` appended; `bounds` are upper bucket bounds.

    `label_values` lists each label's possible values, or none if they are unbounded. Known series are exported from
    the start, because Prometheus misses the first increase of a series that appears late.
    """

    name: str
    kind: MetricKind
    meaning: str
    labels: tuple[str, ...] = ()
    label_values: tuple[tuple[str, ...], ...] = ()
    unit: str = ""
    bounds: tuple[float, ...] = ()

    @property
    def exported_name(self) -> str:
        """The exported name."""
        return f"{self.name}_total" if self.kind is MetricKind.COUNTER else self.name

    def initial_series(self) -> dict[tuple[str, ...], Value]:
        """Return every series that is known in advance, at zero."""
        is_histogram = self.kind is MetricKind.HISTOGRAM
        return {values: Histogram(self.bounds) if is_histogram else 0 for values in product(*self.label_values)}


class Histogram:
    """Bucket counts and their sum."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


Value = float | Histogram
Labels = Mapping[str, Iterable[str]]
Rows = Mapping[tuple[str, ...], Value]
Family = tuple[Metric, Rows]


class Catalogue:
    """The metrics of one kind of process, in export order. All names start with `prefix`."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._metrics: list[Metric] = []

    def __iter__(self) -> Iterator[Metric]:
        return iter(self._metrics)

    def _add(
        self, name: str, kind: MetricKind, meaning: str, labels: Labels, unit: str, bounds: tuple[float, ...] = ()
    ) -> Metric:
        label_values = tuple(tuple(map(str, values)) for values in labels.values())
        metric = Metric(self._prefix + name, kind, meaning, tuple(labels), label_values, unit, bounds)
        assert metric.name.endswith(unit) and all(other.name != metric.name for other in self._metrics)
        self._metrics.append(metric)
        return metric

    def counter(self, name: str, meaning: str, /, *, unit: str = "", **labels: Iterable[str]) -> Metric:
        """Define a counter. Each label lists its possible values; an empty list means unbounded."""
        return self._add(name, MetricKind.COUNTER, meaning, labels, unit)

    def gauge(self, name: str, meaning: str, /, *, unit: str = "", **labels: Iterable[str]) -> Metric:
        return self._add(name, MetricKind.GAUGE, meaning, labels, unit)

    def seconds(self, name: str, meaning: str, /, **labels: Iterable[str]) -> Metric:
        """Define a histogram of durations."""
        return self._add(name, MetricKind.HISTOGRAM, meaning, labels, "seconds", DURATION_BUCKETS)


class MetricStore:
    """Current counter and histogram values. Callers must keep label cardinality low."""

    def __init__(self) -> None:
        self._counts: dict[Metric, dict[tuple[str, ...], float]] = {}
        self._histograms: dict[Metric, dict[tuple[str, ...], Histogram]] = {}

    def count(self, metric: Metric, *labels: str, by: float = 1) -> None:
        rows = self._counts.setdefault(metric, {})
        rows[labels] = rows.get(labels, 0) + by

    def add(self, metric: Metric, value: float, *labels: str) -> None:
        """Record one histogram observation."""
        rows = self._histograms.setdefault(metric, {})
        if labels not in rows:
            rows[labels] = Histogram(metric.bounds)
        rows[labels].add(value)

    def rows(self, metric: Metric) -> Rows:
        """Return the metric's current series."""
        recorded: Rows = (
            self._histograms.get(metric, {}) if metric.kind is MetricKind.HISTOGRAM else self._counts.get(metric, {})
        )
        return {**metric.initial_series(), **recorded}
