"""Builds the documents of `infctl top` from gateway reports and daemon samples.

Invariant: counts are summed over all live gateways, latencies are the slowest gateway's, and unreported values are
null, never 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from typing import Any

from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.store.key_usage import KeyUsage
from infctl.store.stamp import text_of
from infctl.view.documents.build import Doc, as_document
from infctl.view.gpu.sample import LiveGpus, format_clock_reasons
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.drains import group_phase, node_phase, placed
from infctl.view.state.gpus import every_gpu
from infctl.view.state.load import GroupTraffic, group_traffic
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

    `cacheHitRatio` is the share of recent prompt tokens that were cached.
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


class GroupLoad(View, frozen=True, kw_only=True, tag_field="kind", tag="GroupLoad"):
    """A group's current load, summed over all gateways."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GroupLoadStatus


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
    GROUPS = "groups"
    GPUS = "gpus"
    GATEWAYS = "gateways"
    KEYS = "keys"


NEEDS: dict[TopKind, tuple[str, ...]] = {
    TopKind.NODES: ("nodes", "groups", "endpoints", "gateways"),
    TopKind.GROUPS: ("nodes", "groups", "endpoints", "gateways"),
    TopKind.GPUS: ("nodes",),
    TopKind.GATEWAYS: ("gateways",),
    TopKind.KEYS: ("gateways",),
}
ASKS_DAEMONS = frozenset({TopKind.NODES, TopKind.GPUS})
Live = Mapping[str, LiveGpus]  # by node


def loads(s: Snapshot, what: TopKind, live: Live) -> list[Doc]:
    """Return the documents by name; GPUs by node and index."""
    made = _MAKERS[what](s, live)
    return [as_document(one) for one in made]


def _meta(name: str) -> Metadata:
    return Metadata(name=name, created_at=None)


def _seconds(ms: float | None) -> float | None:
    return None if ms is None else round(ms / 1000.0, 4)


def _ratio(part: int, whole: int) -> float | None:
    return round(part / whole, 3) if whole else None


def _groups(s: Snapshot, live: Live) -> list[View]:
    return [_group(s, name) for name in sorted(s.groups)]


def group_load(s: Snapshot, name: str) -> Doc:
    """Return one group's document, even if the group has just been deleted."""
    return as_document(_group(s, name))


def _group(s: Snapshot, name: str) -> GroupLoad:
    has = group_traffic(s, name)
    spec = s.groups.get(name)
    endpoint = s.endpoints.get(name)
    status = GroupLoadStatus(
        phase=group_phase(s, name).capitalize() or None,
        owner_heard=reported.node in s.node_leases if (reported := s.group_status.get(name)) else None,
        pool=spec.pool if spec else None,
        streams=has.streams,
        capacity=endpoint.max_running + endpoint.max_queued if endpoint else None,
        tokens_per_second=round(has.tokens_per_s, 1),
        tokens_in_flight=has.tokens,
        first_token_seconds=_seconds(has.ttft_ms),
        first_token_p95_seconds=_seconds(has.ttft_p95_ms),
        between_tokens_seconds=_seconds(has.itl_ms),
        oldest_at=text_of(has.oldest_at_ms) if has.oldest_at_ms else None,
        cache_hit_ratio=_ratio(has.cached_tokens, has.prompt_tokens),
        predicted_cache_hit_ratio=_ratio(has.predicted_tokens, has.prompt_tokens),
    )
    return GroupLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status)


def _nodes(s: Snapshot, live: Live) -> list[View]:
    made: list[View] = []
    on_node = placed(s)
    owned: dict[str, list[GroupTraffic]] = {}
    for group, spec in s.groups.items():
        owned.setdefault(spec.node, []).append(group_traffic(s, group))
    for name in sorted({*s.node_leases, *s.node_status, *s.node_specs}):
        groups = on_node.get(name, [])
        has = owned.get(name, [])
        gpus = live[name].gpus if name in live and live[name].gpus else None
        status = NodeLoadStatus(
            phase=node_phase(s, name, groups) if name in s.node_leases else "NotResponding",
            groups=len(groups),
            streams=sum(one.streams for one in has),
            tokens_per_second=round(sum(one.tokens_per_s for one in has), 1),
            gpus=len(gpus) if gpus else None,
            gpu_memory_used_bytes=_sum(gpu.memory_used for gpu in gpus or ()),
            gpu_memory_bytes=_sum(gpu.memory_total for gpu in gpus or ()),
            gpu_power_watts=_watts(_sum(gpu.power for gpu in gpus or ())),
            hottest_gpu_celsius=max((g.temperature for g in gpus or () if g.temperature is not None), default=None),
        )
        made.append(NodeLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status))
    return made


def _sum(values: Iterable[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _watts(milliwatts: int | None) -> float | None:
    return round(milliwatts / 1000.0, 1) if milliwatts is not None else None


def _gpus(s: Snapshot, live: Live) -> list[View]:
    made: list[View] = []
    for gpu in every_gpu(s):
        told = live.get(gpu.node)
        now = told.of(gpu.record.pci, gpu.record.uuid) if told else None
        status = GpuLoadStatus(
            node=gpu.node,
            index=gpu.index,
            state=gpu.state,
            groups=gpu.record.groups,
            memory_used_bytes=now.memory_used if now else None,
            memory_bytes=(now.memory_total if now else None) or gpu.record.memory_total or None,
            celsius=now.temperature if now else None,
            power_watts=_watts(now.power) if now else None,
            power_limit_watts=_watts(now.power_limit) if now else None,
            clocks_held_by=format_clock_reasons(now.clock_reasons) if now and now.clock_reasons is not None else None,
            sample_age_seconds=told.age_s if told and now else None,
        )
        made.append(GpuLoad(api_version=API_VERSION, metadata=_meta(gpu.name), spec=None, status=status))
    return made


def _gateways(s: Snapshot, live: Live) -> list[View]:
    made: list[View] = []
    workers = group_workers(s.gateways)
    for name, g in sorted(merge_workers(s.gateways).items()):
        loads = [load for worker in workers[name] for load in worker.launches.values()]
        admission = g.stats.get("admission")
        kept_out = g.stats.get("quarantined")
        counters = g.stats.get("counters")
        status = GatewayLoadStatus(
            streams=g.streams,
            queued=g.queued,
            tokens_per_second=round(sum(load.tokens_per_s for load in loads), 1),
            retries_left=_number(admission.get("retries_left") if isinstance(admission, dict) else None),
            journal_lag=lag if isinstance(lag := g.stats.get("journal_lag"), int) else None,
            kept_out=len(kept_out) if isinstance(kept_out, dict) else None,
            refused=int(_number(counters.get("refused", 0)) or 0) if isinstance(counters, dict) else None,
            snapshot_age_seconds=round(g.snapshot_age_ms / 1000.0, 3),
        )
        made.append(GatewayLoad(api_version=API_VERSION, metadata=_meta(name), spec=None, status=status))
    return made


def _keys(s: Snapshot, live: Live) -> list[View]:
    reports: dict[tuple[str, str], list[KeyUsage]] = {}
    for gateway in s.gateways.values():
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


def _number(value: Any) -> float | None:
    return float(value) if isinstance(value, int | float) else None


_MAKERS: dict[TopKind, Callable[[Snapshot, Live], list[View]]] = {
    TopKind.NODES: _nodes,
    TopKind.GROUPS: _groups,
    TopKind.GPUS: _gpus,
    TopKind.GATEWAYS: _gateways,
    TopKind.KEYS: _keys,
}
