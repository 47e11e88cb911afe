"""Collects the gateway's metrics at scrape time. The cost grows with groups and streams, not with requests."""

from collections import Counter
from collections.abc import Iterator

from infctl.domain.model import EndpointState, Role
from infctl.domain.request.machine import Phase
from infctl.domain.routing.cache.prefix import BLOCK
from infctl.domain.routing.moves.headroom import GroupUsage, headroom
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
        rows: dict[Metric, Rows] = {metric: {(): value} for metric, value in self._read_unlabelled(usage).items()}
        rows |= self._read_labelled() | _read_models(usage)
        for metric in of.GATEWAY:
            if metric in (of.GROUP_SLOWDOWN, of.GROUP_STREAMS, of.GROUP_ATTEMPTS):
                continue
            if metric in rows:
                yield metric, {**metric.initial_series(), **rows[metric]}
            else:
                yield metric, context.metrics.rows(metric)
        yield from self._read_groups()

    def _read_unlabelled(self, usage: list[GroupUsage]) -> dict[Metric, float]:
        status = self._status
        journal = self._status.journal
        table = status.table
        admission = status.admission.stats()
        counters = status.context.counters
        largest_loss = headroom(usage)
        return {
            **{metric: counters.get(name, 0) for metric, name in _COUNTERS.items()},
            of.TOKENS: self._streams.tokens
            + sum(sum(tokens.values()) for tokens in status.registry.received().values()),
            of.MIGRATING: sum(stream.state.phase is Phase.MIGRATING for stream in status.registry.streams.values()),
            of.DETACHED: sum(stream.state.detached for stream in status.registry.streams.values()),
            of.WORKERS: 1,
            of.SLEEPING: len(status.demand.launches.list_sleeping()),
            of.CONNECTIONS: status.clients.open,
            of.CONNECTIONS_REFUSED: status.clients.refused,
            of.QUEUED: admission["waiting"],
            of.WAITING_FOR_SLOT: admission["waiting_for_slot"],
            of.WAITING_FOR_TURN: len(status.load.conversations.waiting),
            of.QUEUE_LIMIT: status.admission.bounds.queued,
            of.RETRY_BUDGET: admission["retries_left"],
            of.REPLAYS_WAITING: status.recovery_stats()["waiting"],
            of.ORPHANS: status.aborts.orphans,
            of.SURVIVES: int(largest_loss.survives),
            of.LOSS_TIME: round(largest_loss.seconds, 3),
            of.INDEXED_TOKENS: BLOCK * sum(len(rank.cache) for ranks in table.prefixes.values() for rank in ranks),
            of.KV_FEEDS: len(table.prefixes.followed),
            of.QUARANTINED: len(table.quarantined()),
            of.SNAPSHOT_AGE: round(status.context.now() - table.fresh_at, 3) if table.source else 0,
            of.STORE_AWAY: int(table.is_interrupted or table.source != "store"),
            of.LEASE_HELD: int(status.lease.holds),
            of.LEASES_LOST: status.lease.lost,
            of.JOURNAL_LAG: journal.lag,
            of.JOURNAL_WRITTEN: journal.written,
            of.JOURNAL_DROPPED: journal.dropped,
            of.HISTORY_DROPPED: status.usage.history.dropped_rows if status.usage.history else 0,
            of.ACCESS_LOG_DROPPED: status.usage.access_log.dropped_lines if status.usage.access_log else 0,
        }

    def _read_labelled(self) -> dict[Metric, Rows]:
        status = self._status
        counters = self._status.context.counters
        return {
            of.STREAMS: _count_labels(str(stream.contract) for stream in status.registry.streams.values()),
            of.ENDPOINTS: _count_labels(str(endpoint.state) for endpoint in status.table.endpoints()),
            of.CALLERS_REFUSED: _select_counters(counters, "refused_"),
            of.DROPPED: _select_counters(counters, "dropped_"),
            of.RETRIES: {("allowed",): counters.get("retries", 0), ("refused",): counters.get("retries_refused", 0)},
            of.POOL_CONTEXTS: self._read_live_contexts(),
        }

    def _read_live_contexts(self) -> Rows:
        table = self._status.table
        by_launch = self._status.load.conversations.count_tokens()
        contexts: Counter[str] = Counter()
        caches: Counter[str] = Counter()
        for endpoint in table.endpoints():
            contexts[endpoint.pool] += by_launch[endpoint.launch]
            if endpoint.state is EndpointState.READY and endpoint.role is Role.UNIFIED:
                caches[endpoint.pool] += sum(replica.cache_tokens for replica in table.prefixes[endpoint.launch])
        return {(pool,): round(contexts[pool] / tokens, 3) for pool, tokens in caches.items() if tokens}

    def _read_groups(self) -> Iterator[Family]:
        """Yield the metrics of the groups in the routing table."""
        table = self._status.table
        records = sorted(table.records(), key=lambda record: record.group)
        launches = {(record.pool, record.group): record.launch for record in records}.items()
        stragglers = table.speeds.stragglers()
        yield of.GROUP_SLOWDOWN, {labels: stragglers[launch] for labels, launch in launches if launch in stragglers}
        reserved = self._status.registry.reserved
        yield of.GROUP_STREAMS, {labels: table.load.get(launch, 0) - reserved[launch] for labels, launch in launches}
        yield of.GROUP_ATTEMPTS, {labels: table.dispatched.get(launch, (0, 0.0))[0] for labels, launch in launches}


def _read_models(usage: list[GroupUsage]) -> dict[Metric, Rows]:
    groups: dict[tuple[str, ...], list[GroupUsage]] = {}
    for group in usage:
        groups.setdefault((group.model,), []).append(group)
    return {
        of.MODEL_GROUPS: {model: len(model_usage) for model, model_usage in groups.items()},
        of.MODEL_SURVIVES: {model: int(headroom(model_usage).survives) for model, model_usage in groups.items()},
    }


def _count_labels(labels: Iterator[str]) -> dict[tuple[str, ...], float]:
    return {(label,): count for label, count in Counter(labels).items()}


def _select_counters(counters: dict[str, int], prefix: str) -> dict[tuple[str, ...], float]:
    """Return the counters with this prefix, labelled by the rest of their name."""
    return {(name.removeprefix(prefix),): count for name, count in counters.items() if name.startswith(prefix)}
