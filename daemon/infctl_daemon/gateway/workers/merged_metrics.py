"""Combines the metrics of a gateway's workers. What a dead worker had counted at its last scrape stays in the sums."""

import operator
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

from infctl_daemon.gateway import metrics
from infctl_daemon.runtime.metrics import Family, Histogram, Metric, MetricKind, Value
from infctl_daemon.runtime.process_metrics import CPU, MEMORY, process_metrics

Reading = Mapping[str, list[tuple[list[str], Any]]]  # by metric: labels, and a number or a histogram's counts and sum
Totals = dict[tuple[str, ...], Value]

# Every worker sees the same thing here, so the worst view counts. All other metrics are sums.
_NOT_SUMMED: dict[Metric, Callable[[float, float], float]] = {
    metrics.ENDPOINTS: max,
    metrics.GROUP_SLOWDOWN: max,
    metrics.INDEXED_TOKENS: max,
    metrics.KV_FEEDS: min,
    metrics.LEASE_HELD: min,
    metrics.LOSS_TIME: max,
    metrics.MODEL_GROUPS: min,
    metrics.MODEL_SURVIVES: min,
    metrics.POOL_CONTEXTS: max,
    metrics.QUARANTINED: max,
    metrics.SLEEPING: min,
    metrics.SNAPSHOT_AGE: max,
    metrics.STORE_AWAY: max,
    metrics.SURVIVES: min,
}


class MergedMetrics:
    def __init__(self) -> None:
        self._readings: dict[int, Reading] = {}  # the latest, by pid
        self._dead_totals: dict[Metric, Totals] = {}

    def update(self, readings: Mapping[int, Reading], live: Container[int]) -> None:
        self._readings.update(readings)
        for pid in [pid for pid in self._readings if pid not in live]:
            reading = self._readings.pop(pid)
            for metric in (CPU, *metrics.GATEWAY):
                # a group's attempts start again with each launch, and end with the group
                if metric.kind is not MetricKind.GAUGE and metric is not metrics.GROUP_ATTEMPTS:
                    _add(self._dead_totals.setdefault(metric, {}), metric, reading)

    def read(self, name: str, workers: int, restarts: int) -> Iterator[Family]:
        for metric, rows in process_metrics("gateway", name):
            if metric in (CPU, MEMORY):
                totals = self._total(metric)
                _add(totals, metric, {metric.name: [([], rows[()])]})
                yield metric, totals
            else:
                yield metric, rows
        supervisor_totals: dict[Metric, Totals] = {
            metrics.WORKERS: {(): workers},
            metrics.WORKER_RESTARTS: {(): restarts},
        }
        for metric in metrics.GATEWAY:
            yield metric, supervisor_totals.get(metric) or self._total(metric)

    def _total(self, metric: Metric) -> Totals:
        totals = dict(self._dead_totals.get(metric, {}))
        for reading in self._readings.values():
            _add(totals, metric, reading)
        return totals


def _add(totals: Totals, metric: Metric, reading: Reading) -> None:
    for label_values, value in reading.get(metric.name, ()):
        labels = tuple(label_values)
        before = totals.get(labels)
        if metric.kind is MetricKind.HISTOGRAM:
            histogram = totals[labels] = Histogram(metric.bounds)
            histogram.counts, histogram.total = value
            if isinstance(before, Histogram):
                histogram.counts = list(map(operator.add, histogram.counts, before.counts, strict=False))
                histogram.total += before.total
        elif isinstance(before, int | float):
            totals[labels] = _NOT_SUMMED.get(metric, operator.add)(before, value)
        else:
            totals[labels] = value
