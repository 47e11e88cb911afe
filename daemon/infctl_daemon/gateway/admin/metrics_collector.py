"""Collects the gateway's metrics at scrape time. The cost grows with groups and streams, not with requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from infctl.domain.request.machine import Phase
from infctl.domain.routing.headroom import GroupUsage, headroom
from infctl.domain.routing.prefix import BLOCK
from infctl_daemon.gateway import metrics as of
from infctl_daemon.gateway.admin.status import GatewayStatus
from infctl_daemon.gateway.telemetry.stream_metrics import StreamMetrics
from infctl_daemon.runtime.metrics import Family, Metric, Rows
from infctl_daemon.runtime.process_metrics import process_metrics

# metrics backed by `GatewayContext.counters`
_COUNTERS = {
    of.ADMITTED: "admitted",
    of.SHED: "refused",
    of.REPLAYS_HELD: "recoveries_held",
    of.POISON: "poison",
    of.BREAKERS: "breaker_opened",
    of.STALLED: "streams_stalled",
    of.NETWORK: "network_held",
}


class GatewayMetricsCollector:
    """Reads gauges from the gateway's parts, and counters and histograms from its metric store."""

    def __init__(self, status: GatewayStatus, streams: StreamMetrics) -> None:
        self._status = status
        self._streams = streams

    def read(self) -> Iterator[Family]:
        """Yield all metrics, the per-group ones last so that they are dropped first."""
        context = self._status.context
        yield from process_metrics("gateway", context.name)
        usage = list(self._status.load.usage())
        known: dict[Metric, Rows] = {metric: {(): value} for metric, value in self._now(usage).items()}
        known |= self._by_label() | _by_model(usage)
        for metric in of.GATEWAY:
            if metric not in (of.GROUP_SLOWDOWN, of.GROUP_STREAMS, of.GROUP_ATTEMPTS):
                yield (
                    metric,
                    {**metric.began(), **known[metric]} if metric in known else context.metrics.rows(metric),
                )
        yield from self._groups()

    def _now(self, usage: list[GroupUsage]) -> dict[Metric, float]:
        status = self._status
        journal = self._status.journal
        table = status.table
        admission = status.admission.stats()
        counters = status.context.counters
        after = headroom(usage)
        return {
            **{metric: counters.get(name, 0) for metric, name in _COUNTERS.items()},
            of.TOKENS: self._streams.tokens
            + sum(sum(tokens.values()) for tokens in status.registry.received().values()),
            of.MIGRATING: sum(s.state.phase is Phase.MIGRATING for s in status.registry.streams.values()),
            of.DETACHED: sum(s.state.detached for s in status.registry.streams.values()),
            of.WORKERS: 1,
            of.CONNECTIONS: status.clients.open,
            of.CONNECTIONS_REFUSED: status.clients.refused,
            of.QUEUED: admission["waiting"],
            of.WAITING_FOR_SLOT: admission["waiting_for_slot"],
            of.QUEUE_LIMIT: status.admission.bounds.queued,
            of.RETRY_BUDGET: admission["retries_left"],
            of.REPLAYS_WAITING: status.replays.stats()["waiting"],
            of.ORPHANS: status.aborts.orphans,
            of.SURVIVES: int(after.survives),
            of.LOSS_TIME: round(after.seconds, 3),
            of.INDEXED_TOKENS: BLOCK * sum(len(one.cache) for launch in table.prefixes.values() for one in launch),
            of.KV_FEEDS: len(table.prefixes.followed),
            of.QUARANTINED: len(table.quarantined()),
            of.SNAPSHOT_AGE: round(status.context.now() - table.fresh_at, 3) if table.source else 0,
            of.STORE_AWAY: int(table.away or table.source != "store"),
            of.LEASE_HELD: int(status.lease.holds),
            of.LEASES_LOST: status.lease.lost,
            of.JOURNAL_LAG: journal.lag,
            of.JOURNAL_WRITTEN: journal.written,
            of.JOURNAL_DROPPED: journal.dropped,
            of.ACCESS_LOG_DROPPED: status.usage.access_log.dropped_lines if status.usage.access_log else 0,
        }

    def _by_label(self) -> dict[Metric, Rows]:
        status = self._status
        counters = self._status.context.counters
        return {
            of.STREAMS: _counted(str(stream.contract) for stream in status.registry.streams.values()),
            of.ENDPOINTS: _counted(str(endpoint.state) for endpoint in status.table.endpoints()),
            of.CALLERS_REFUSED: _named(counters, "refused_"),
            of.DROPPED: _named(counters, "dropped_"),
            of.RETRIES: {("allowed",): counters.get("retries", 0), ("refused",): counters.get("retries_refused", 0)},
        }

    def _groups(self) -> Iterator[Family]:
        """Yield the metrics of the groups in the routing table."""
        table = self._status.table
        records = sorted(table.records(), key=lambda record: record.group)
        stragglers = table.speeds.stragglers()
        yield of.GROUP_SLOWDOWN, {(r.pool, r.group): stragglers[r.launch] for r in records if r.launch in stragglers}
        yield of.GROUP_STREAMS, {(r.pool, r.group): table.load.get(r.launch, 0) for r in records}
        yield of.GROUP_ATTEMPTS, {(r.pool, r.group): table.dispatched.get(r.launch, (0, 0.0))[0] for r in records}


def _by_model(usage: list[GroupUsage]) -> dict[Metric, Rows]:
    groups: dict[tuple[str, ...], list[GroupUsage]] = {}
    for one in usage:
        groups.setdefault((one.model,), []).append(one)
    return {
        of.MODEL_GROUPS: {model: len(found) for model, found in groups.items()},
        of.MODEL_SURVIVES: {model: int(headroom(found).survives) for model, found in groups.items()},
    }


def _counted(labels: Iterator[str]) -> dict[tuple[str, ...], float]:
    return {(label,): count for label, count in Counter(labels).items()}


def _named(counters: dict[str, int], prefix: str) -> dict[tuple[str, ...], float]:
    """Return the counters with this prefix, labelled by the rest of their name."""
    return {(name.removeprefix(prefix),): count for name, count in counters.items() if name.startswith(prefix)}
