"""Builds the documents of `infctl top` from gateway reports and daemon samples.

Invariant: counts are summed over all live gateways, latencies are the slowest gateway's, and unreported values are
null, never 0.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from typing import Any

from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.store.records.key_usage import KeyUsage
from infctl.store.stamp import text_of
from infctl.view.documents.build import Doc
from infctl.view.gpu.sample import LiveGpus, format_clock_reasons
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.contexts import measure_contexts
from infctl.view.state.gpus import every_gpu
from infctl.view.state.groups import group_phase
from infctl.view.state.load import GroupTraffic, group_traffic
from infctl.view.state.nodes import list_groups_by_node, node_phase
from infctl.view.state.snapshot import Snapshot


class NodeLoadStatus(View, frozen=True, kw_only=True):
    """GPU values come from the daemon's latest sample; null if it is unreachable or monitors no GPUs."""

    phase: str
    groups: int
    streams: int
    tokens_per_second: float
    gpus: int | None
    gpu_memory_used_bytes: int | None
    gpu_memory_bytes: int | None
    gpu_power_watts: float | None
    hottest_gpu_celsius: int | None


class NodeLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="NodeLoad"):
    """A node's current load. Streams are those of the groups that it owns."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: NodeLoadStatus


class GroupLoadStatus(View, frozen=True, kw_only=True):
    """`capacity` is the limit on running plus queued requests; null without an endpoint. Latencies cover the last
    minute. If `ownerHeard` is false, `phase` is the last one known.

    `cacheHitRatio` is the share of recent prompt tokens that were cached. `liveContextRatio` is the tokens of its live
    conversations over those that its caches can keep.
    """

    phase: str | None
    owner_heard: bool | None
    pool: str | None
    streams: int
    capacity: int | None
    tokens_per_second: float
    tokens_in_flight: int
    first_token_seconds: float | None
    first_token_p95_seconds: float | None
    between_tokens_seconds: float | None
    oldest_at: str | None
    cache_hit_ratio: float | None
    predicted_cache_hit_ratio: float | None
    live_context_ratio: float | None


class GroupLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="GroupLoad"):
    """A group's current load, summed over all gateways."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GroupLoadStatus


class PoolLoadStatus(View, frozen=True, kw_only=True):
    """Its live conversations have `liveContextTokens`, and the caches of its ready `groups` can keep `cacheTokens`.
    Their ratio is null if an engine's capacity is unknown. So many steps are `waitingForTurn`, for room in a cache.
    """

    groups: int
    streams: int
    tokens_per_second: float
    cache_hit_ratio: float | None
    live_context_tokens: int
    cache_tokens: int | None
    live_context_ratio: float | None
    waiting_for_turn: int


class PoolLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="PoolLoad"):
    """A pool's current load, summed over its groups."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: PoolLoadStatus


class GpuLoadStatus(View, frozen=True, kw_only=True):
    """The daemon's latest sample, taken `sampleAgeSeconds` ago. Unreported values are null."""

    node: str
    index: int | None
    state: str
    groups: list[str]
    memory_used_bytes: int | None
    memory_bytes: int | None
    celsius: int | None
    power_watts: float | None
    power_limit_watts: float | None
    clocks_held_by: str | None
    sample_age_seconds: float | None


class GpuLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="GpuLoad"):
    """A GPU's current load."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GpuLoadStatus


class GatewayLoadStatus(View, frozen=True, kw_only=True):
    """`queued`: requests waiting for capacity. `refused`: requests rejected since start-up. `keptOut`: quarantined
    launches. `journalLag`: writes waiting for etcd.
    """

    streams: int
    queued: int
    tokens_per_second: float
    retries_left: float | None
    journal_lag: int | None
    kept_out: int | None
    refused: int | None
    snapshot_age_seconds: float


class GatewayLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="GatewayLoad"):
    """A gateway's load as of its last report; it reports every two seconds."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GatewayLoadStatus


class KeyLoadStatus(View, frozen=True, kw_only=True):
    """`streams` are running now; the rest counts the requests that ended in the last minute. `model` is null for
    requests that were refused without a known model.
    """

    model: str | None
    streams: int
    requests: int
    refused: int
    failed: int
    prompt_tokens: int
    cached_tokens: int
    output_tokens: int


class KeyLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="KeyLoad"):
    """An API key's use of one model, summed over all gateways."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: KeyLoadStatus


class TopKind(StrEnum):
    NODES = "nodes"
    POOLS = "pools"
    GROUPS = "groups"
    GPUS = "gpus"
    GATEWAYS = "gateways"
    KEYS = "keys"


NEEDS: dict[TopKind, tuple[str, ...]] = {
    TopKind.NODES: ("nodes", "groups", "endpoints", "gateways"),
    TopKind.GROUPS: ("nodes", "groups", "endpoints", "gateways"),
    TopKind.POOLS: ("pools", "groups", "endpoints", "gateways"),
    TopKind.GPUS: ("nodes",),
    TopKind.GATEWAYS: ("gateways",),
    TopKind.KEYS: ("gateways",),
}
ASKS_DAEMONS = frozenset({TopKind.NODES, TopKind.GPUS})
Live = Mapping[str, LiveGpus]  # by node


def loads(snapshot: Snapshot, kind: TopKind, live: Live) -> list[Doc]:
    """Return the documents by name; GPUs by node and index."""
    views = _BUILDERS[kind](snapshot, live)
    return [as_document(view) for view in views]


def _meta(name: str) -> Metadata:
    return Metadata(name=name, created_at=None)


def _to_seconds(ms: float | None) -> float | None:
    return None if ms is None else round(ms / 1000.0, 4)


def _ratio(part: int, whole: int) -> float | None:
    return round(part / whole, 3) if whole else None


def _pool_views(snapshot: Snapshot, live: Live) -> list[View]:
    views: list[View] = []
    for name in sorted(snapshot.pools):
        endpoints = [endpoint for endpoint in snapshot.endpoints.values() if endpoint.pool == name]
        traffics = [group_traffic(snapshot, endpoint.group) for endpoint in endpoints]
        cached_tokens = sum(traffic.cached_tokens for traffic in traffics)
        contexts = measure_contexts(snapshot, endpoints)
        status = PoolLoadStatus(
            groups=sum(endpoint.state == "ready" for endpoint in endpoints),
            streams=sum(traffic.streams for traffic in traffics),
            tokens_per_second=round(sum(traffic.tokens_per_s for traffic in traffics), 1),
            cache_hit_ratio=_ratio(cached_tokens, sum(traffic.prompt_tokens for traffic in traffics)),
            live_context_tokens=contexts.tokens,
            cache_tokens=contexts.cache_tokens or None,
            live_context_ratio=contexts.ratio,
            waiting_for_turn=contexts.waiting,
        )
        views.append(PoolLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status))
    return views


def _group_views(snapshot: Snapshot, live: Live) -> list[View]:
    return [_group_view(snapshot, name) for name in sorted(snapshot.groups)]


def group_load(snapshot: Snapshot, name: str) -> Doc:
    """Return one group's document, even if the group has just been deleted."""
    return as_document(_group_view(snapshot, name))


def _group_view(snapshot: Snapshot, name: str) -> GroupLoad:
    traffic = group_traffic(snapshot, name)
    spec = snapshot.groups.get(name)
    endpoint = snapshot.endpoints.get(name)
    reported = snapshot.group_status.get(name)
    status = GroupLoadStatus(
        phase=group_phase(snapshot, name).capitalize() or None,
        owner_heard=reported.node in snapshot.node_leases if reported else None,
        pool=spec.pool if spec else None,
        streams=traffic.streams,
        capacity=endpoint.max_running + endpoint.max_queued if endpoint else None,
        tokens_per_second=round(traffic.tokens_per_s, 1),
        tokens_in_flight=traffic.tokens,
        first_token_seconds=_to_seconds(traffic.ttft_ms),
        first_token_p95_seconds=_to_seconds(traffic.ttft_p95_ms),
        between_tokens_seconds=_to_seconds(traffic.itl_ms),
        oldest_at=text_of(traffic.oldest_at_ms) if traffic.oldest_at_ms else None,
        cache_hit_ratio=_ratio(traffic.cached_tokens, traffic.prompt_tokens),
        predicted_cache_hit_ratio=_ratio(traffic.predicted_tokens, traffic.prompt_tokens),
        live_context_ratio=measure_contexts(snapshot, [endpoint]).ratio if endpoint else None,
    )
    return GroupLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status)


def _node_views(snapshot: Snapshot, live: Live) -> list[View]:
    views: list[View] = []
    on_node = list_groups_by_node(snapshot)
    owned: dict[str, list[GroupTraffic]] = {}
    for group, spec in snapshot.groups.items():
        owned.setdefault(spec.node, []).append(group_traffic(snapshot, group))
    for name in sorted({*snapshot.node_leases, *snapshot.node_status, *snapshot.node_specs}):
        groups = on_node.get(name, [])
        traffics = owned.get(name, [])
        gpus = live[name].gpus if name in live and live[name].gpus else None
        status = NodeLoadStatus(
            phase=node_phase(snapshot, name, groups) if name in snapshot.node_leases else "NotResponding",
            groups=len(groups),
            streams=sum(traffic.streams for traffic in traffics),
            tokens_per_second=round(sum(traffic.tokens_per_s for traffic in traffics), 1),
            gpus=len(gpus) if gpus else None,
            gpu_memory_used_bytes=_sum_known(gpu.memory_used for gpu in gpus or ()),
            gpu_memory_bytes=_sum_known(gpu.memory_total for gpu in gpus or ()),
            gpu_power_watts=_to_watts(_sum_known(gpu.power for gpu in gpus or ())),
            hottest_gpu_celsius=max((g.temperature for g in gpus or () if g.temperature is not None), default=None),
        )
        views.append(NodeLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status))
    return views


def _sum_known(values: Iterable[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _to_watts(milliwatts: int | None) -> float | None:
    return round(milliwatts / 1000.0, 1) if milliwatts is not None else None


def _gpu_views(snapshot: Snapshot, live: Live) -> list[View]:
    views: list[View] = []
    for gpu in every_gpu(snapshot):
        node_sample = live.get(gpu.node)
        sample = node_sample.of(gpu.record.pci, gpu.record.uuid) if node_sample else None
        status = GpuLoadStatus(
            node=gpu.node,
            index=gpu.index,
            state=gpu.state,
            groups=gpu.record.groups,
            memory_used_bytes=sample.memory_used if sample else None,
            memory_bytes=(sample.memory_total if sample else None) or gpu.record.memory_total or None,
            celsius=sample.temperature if sample else None,
            power_watts=_to_watts(sample.power) if sample else None,
            power_limit_watts=_to_watts(sample.power_limit) if sample else None,
            clocks_held_by=format_clock_reasons(sample.clock_reasons)
            if sample and sample.clock_reasons is not None
            else None,
            sample_age_seconds=node_sample.age_s if node_sample and sample else None,
        )
        views.append(GpuLoad(api_version=API_VERSION, metadata=_meta(gpu.name), spec=None, status=status))
    return views


def _gateway_views(snapshot: Snapshot, live: Live) -> list[View]:
    views: list[View] = []
    workers = group_workers(snapshot.gateways)
    for name, gateway in sorted(merge_workers(snapshot.gateways).items()):
        loads = [load for worker in workers[name] for load in worker.launches.values()]
        admission = gateway.stats.get("admission")
        quarantined = gateway.stats.get("quarantined")
        counters = gateway.stats.get("counters")
        lag = gateway.stats.get("journal_lag")
        status = GatewayLoadStatus(
            streams=gateway.streams,
            queued=gateway.queued,
            tokens_per_second=round(sum(load.tokens_per_s for load in loads), 1),
            retries_left=_to_number(admission.get("retries_left") if isinstance(admission, dict) else None),
            journal_lag=lag if isinstance(lag, int) else None,
            kept_out=len(quarantined) if isinstance(quarantined, dict) else None,
            refused=int(_to_number(counters.get("refused", 0)) or 0) if isinstance(counters, dict) else None,
            snapshot_age_seconds=round(gateway.snapshot_age_ms / 1000.0, 3),
        )
        views.append(GatewayLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status))
    return views


def _key_views(snapshot: Snapshot, live: Live) -> list[View]:
    reports: dict[tuple[str, str], list[KeyUsage]] = {}
    for gateway in snapshot.gateways.values():
        for usage in gateway.usage:
            reports.setdefault((usage.key, usage.model), []).append(usage)
    documents: list[View] = []
    for (key, model), usages in sorted(reports.items()):
        status = KeyLoadStatus(
            model=model or None,
            streams=sum(usage.streams for usage in usages),
            requests=sum(usage.requests for usage in usages),
            refused=sum(usage.refused for usage in usages),
            failed=sum(usage.failed for usage in usages),
            prompt_tokens=sum(usage.prompt_tokens for usage in usages),
            cached_tokens=sum(usage.cached_tokens for usage in usages),
            output_tokens=sum(usage.output_tokens for usage in usages),
        )
        documents.append(KeyLoad(api_version=API_VERSION, metadata=_meta(key), spec=None, status=status))
    return documents


def _to_number(value: Any) -> float | None:
    return float(value) if isinstance(value, int | float) else None


_BUILDERS: dict[TopKind, Callable[[Snapshot, Live], list[View]]] = {
    TopKind.NODES: _node_views,
    TopKind.POOLS: _pool_views,
    TopKind.GROUPS: _group_views,
    TopKind.GPUS: _gpu_views,
    TopKind.GATEWAYS: _gateway_views,
    TopKind.KEYS: _key_views,
}
