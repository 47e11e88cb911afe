"""Translates a snapshot into the planner's input.

Invariants: a pool with an unreadable record that bears on it is left alone; a group never inherits the status of an
earlier group of its name.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import msgspec

from infctl.domain.engine.settings import choose_max_running
from infctl.domain.operations.intents import IntentKind
from infctl.domain.operations.planner import spec as domain
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Gpu, Group, Load, ModelUse, Node, Pool
from infctl.domain.routing.blame.poison import PoisonCounts
from infctl.store.records.cluster import GroupSpec, NodeSpec, NodeStatus, PoolSpec
from infctl.store.records.controller import CONTROLLER
from infctl.store.records.gateways import LaunchLoad
from infctl.store.records.gpus import GpuRecord
from infctl.store.records.intents import Intent
from infctl.store.spec_hash import template_hash
from infctl.store.stamp import now_ms
from infctl_daemon.controller.snapshot import Snapshot
from infctl_daemon.controller.weights import WeightFinder
from infctl_daemon.engine.argv import uses_gpus

_SUMMED_FIELDS = ("streams", "tokens", "waiting", "attempts", "failures", "unpaired", "prompt_tokens", "cached_tokens",
           "just_sent", "served", "probes")  # fmt: skip
_AVERAGED_FIELDS = ("kv_usage", "ttft_ms", "itl_ms", "prefill_tokens_per_s")
_REPLICA_NAME = re.compile(r"(.+?)(-prefill|-decode)?-\d+")


def convert[T](value: object, kind: type[T]) -> T:
    """Translate between a record and the planner's type that mirrors it."""
    return msgspec.convert(value, kind, from_attributes=True)


def cluster_of(snapshot: Snapshot) -> Cluster:
    drains = _pending_drains(snapshot)
    loads: dict[str, list[LaunchLoad]] = defaultdict(list)
    for gateway in snapshot.gateways.values():
        for launch, load in gateway.launches.items():
            loads[launch].append(load)
    unreadable = set(_unreadable_pools(snapshot))
    hosts = {host.node for spec in snapshot.groups.values() for host in spec.placement}
    names = sorted({*snapshot.node_status, *snapshot.node_specs, *snapshot.node_leases, *hosts})
    weights = WeightFinder(snapshot)
    answering = {launch for gateway in snapshot.gateways.values() for launch in gateway.unregistered}
    return Cluster(
        nodes=[_build_node(snapshot, name, f"node/{name}" in drains) for name in names],
        groups=[_build_group(snapshot, spec, drains, loads, answering) for spec in snapshot.groups.values()],
        pools=[_build_pool(snapshot, spec, weights) for name, spec in snapshot.pools.items() if name not in unreadable],
        unreadable_pools=unreadable,
        reserved_names=set(_reserved_names(snapshot)),
        weights=weights.by_template,
    )


def needs_load(snapshot: Snapshot) -> bool:
    """Check whether a node is missing, or a pool is autoscaled or changing. Plans then need the gateways' records."""
    if any(spec.template_hash and not snapshot.is_alive(spec.node) for spec in snapshot.groups.values()):
        return True
    for name, pool in snapshot.pools.items():
        status = snapshot.pool_status.get(name)
        is_current = status is not None and status.spec_revision == snapshot.revision_of(snapshot.keys.pool_spec(name))
        is_steady = is_current and status is not None and status.state in (domain.State.COMPLETE, domain.State.REVERTED)
        is_watched = status is not None and bool(status.previous)
        if any(role.autoscale or is_watched or not is_steady for role in pool.roles.values()):
            return True
    return False


def _build_node(snapshot: Snapshot, name: str, draining: bool) -> Node:
    spec = snapshot.node_specs.get(name, NodeSpec())
    status = snapshot.node_status.get(name, NodeStatus(node=name))
    is_unknown = name not in snapshot.node_status or snapshot.keys.node_spec(name) in snapshot.unreadable
    return Node(
        name=name,
        alive=snapshot.is_alive(name),
        labels=status.labels,
        gpus=[_build_gpu(record, spec) for record in status.gpus],
        cordoned=spec.cordoned or draining or (snapshot.is_alive(name) and is_unknown),
        drained=bool(spec.drain) or draining,
        incarnation=snapshot.node_leases[name].incarnation if name in snapshot.node_leases else "",
    )


def _build_gpu(record: GpuRecord, node_spec: NodeSpec) -> Gpu:
    gpu = convert(record, Gpu)
    cordon = node_spec.find_cordon(record.pci)
    return replace(gpu, cordoned=True, drained=cordon.drained) if cordon else gpu


def _build_group(
    snapshot: Snapshot,
    spec: GroupSpec,
    drains: dict[str, Intent],
    loads: dict[str, list[LaunchLoad]],
    answering: set[str],
) -> Group:
    name = spec.name
    status = snapshot.group_status.get(name)
    endpoint = snapshot.endpoints.get(name)
    hold = snapshot.holds.get(name)
    if status:
        created_revision = snapshot.kvs[snapshot.keys.group_spec(name)].create_revision
        if status.node != spec.node or status.spec_revision < created_revision:
            status = None  # written by a former owner, or for an earlier group of this name
    generation = snapshot.generations.get(name)
    counted = generation if generation and generation.created_at == spec.created_at else None
    last_launch = snapshot.launches.get(status.launch) if status else None  # None: its restart is counted already
    target = snapshot.fence_target(name)
    return Group(
        name=name,
        pool=spec.pool,
        hosts=[domain.Host(host.node, host.gpus) for host in spec.placement],
        role=spec.role,
        template_hash=spec.template_hash,
        default_gpus=spec.ranks_per_host if not spec.placement[0].gpus and uses_gpus(spec) else 0,
        port=spec.port,
        settings=(spec.restart, spec.drain, spec.standby),
        ready=endpoint is not None and endpoint.state == "ready",
        phase=status.phase if status else "idle",
        restarts=counted.restarts if counted else 0,
        external_restarts=counted.external_restarts if counted else 0,
        has_external_end=last_launch is None or last_launch.is_external,
        failed_starts=status.failed_starts if status else 0,
        start_error=status.start_error if status else "",
        message=status.message if status else "",
        drained_by=_drained_by(snapshot, spec, drains),
        operation=_describe_operation(snapshot, spec, drains),
        stopped=hold is not None and hold.state == "drained",
        is_answering=generation is not None and generation.launch in answering,
        fenced=target is None or target.generation.fenced,
        load=_merge_loads(loads.get(endpoint.launch, ()), endpoint.total_cache_tokens) if endpoint else Load(),
        model=endpoint.model if endpoint else "",
        max_running=choose_max_running((endpoint or spec).max_running),
    )


def _pending_drains(snapshot: Snapshot) -> dict[str, Intent]:
    """Return the drains and restarts that run or may still start, by target."""
    now = now_ms()
    return {
        intent.target: intent
        for intent in snapshot.open_intents()
        if intent.kind in (IntentKind.DRAIN, IntentKind.RESTART)
        and (snapshot.intent_status.get(intent.intent) or now < intent.not_after_ms)
    }


def _drained_by(snapshot: Snapshot, spec: GroupSpec, drains: dict[str, Intent]) -> DrainedBy:
    cause = snapshot.holds.get(spec.name) or drains.get(f"group/{spec.name}")
    if cause is None:
        return DrainedBy.NODE if any(f"node/{host.node}" in drains for host in spec.placement) else DrainedBy.NOBODY
    if cause.actor == CONTROLLER:
        return DrainedBy.CONTROLLER
    return DrainedBy.OPERATOR if isinstance(cause, Intent) or cause.by.startswith("group/") else DrainedBy.NODE


def _describe_operation(snapshot: Snapshot, spec: GroupSpec, drains: dict[str, Intent]) -> str:
    targets = (f"group/{spec.name}", *(f"node/{host.node}" for host in spec.placement))
    intent = next((drains[target] for target in targets if target in drains), None)
    if intent is None and (hold := snapshot.holds.get(spec.name)):  # the drain of a GPU
        intent = next((drain for drain in drains.values() if drain.intent == hold.intent), None)
    if intent is None:
        return ""
    operation = f"{intent.kind} by {intent.actor}"
    status = snapshot.intent_status.get(intent.intent, {}).get(spec.node)
    if status is None or not snapshot.is_alive(spec.node):
        return f"{operation}, waiting for the daemon of node/{spec.node}"
    for drain in status.groups:
        if drain.group == spec.name and drain.waits_for:
            return f"{operation}, waiting for {drain.waits_for}"
    return operation


def _merge_loads(reports: Sequence[LaunchLoad], cache_tokens: int) -> Load:
    fields: dict[str, Any] = {name: sum(getattr(report, name) for report in reports) for name in _SUMMED_FIELDS}
    for name in _AVERAGED_FIELDS:
        if values := [value for report in reports if (value := getattr(report, name)) is not None]:
            fields[name] = fmean(values)
    if cache_tokens:  # each gateway knows the conversations of all
        fields["context_share"] = max((report.context_tokens for report in reports), default=0) / cache_tokens
    return Load(**fields)


def _build_pool(snapshot: Snapshot, spec: PoolSpec, weights: WeightFinder) -> Pool:
    control = snapshot.controls.get(spec.name)
    status = snapshot.pool_status.get(spec.name)
    # during and after the rollout of a new name, groups serve another one than the spec's
    models = {spec.model} | {endpoint.model for endpoint in snapshot.endpoints.values() if endpoint.pool == spec.name}
    if status:
        models |= {
            past.settings.model for past in status.history if past.settings and past.template_hash == status.stable
        }
    gateways = snapshot.gateways.values()
    queued = sum(gateway.queued_by_model.get(model, 0) for gateway in gateways for model in models)
    poison = [counts for gateway in gateways for model, counts in gateway.poison.items() if model in models]
    pulled_on = weights.find_pulled(spec)
    pulls = {} if pulled_on is None else weights.find_open_pulls(spec, pulled_on)
    return Pool(
        spec=convert(spec, domain.PoolSpec),
        template_hash=template_hash(spec),
        control=convert(control, domain.RolloutControl) if control else domain.RolloutControl(),
        status=convert(status, domain.PoolStatus) if status else None,
        queued=queued if gateways else None,
        refused_per_s=sum(gateway.refused_per_s.get(model, 0.0) for gateway in gateways for model in models),
        poison=PoisonCounts(sum(counts.suspects for counts in poison), sum(counts.finished for counts in poison)),
        is_probed=any(gateway.sends_probes for gateway in gateways),
        use=_merge_use(snapshot, models),
        pulled_on=pulled_on,
        open_pulls={node: pull.message for node, pull in pulls.items()},
        is_pulling=any(not pull.has_failed and snapshot.is_alive(node) for node, pull in pulls.items()),
    )


def _merge_use(snapshot: Snapshot, models: set[str]) -> ModelUse | None:
    reports = [gateway.model_use or {} for gateway in snapshot.gateways.values()]
    uses = [use for report in reports for model, use in report.items() if model in models]
    if not reports:
        return None
    return ModelUse(
        running=sum(use.running for use in uses),
        waiting=sum(use.waiting for use in uses),
        idle_seconds=min((use.idle_seconds for use in uses), default=math.inf),
    )


def _unreadable_pools(snapshot: Snapshot) -> Iterator[str]:
    for key in snapshot.unreadable:
        match snapshot.keys.parts(key):
            case ("pools", pool, "status"):  # applying the pool again is the way to discard it
                if snapshot.revision_of(key) > snapshot.revision_of(snapshot.keys.pool_spec(pool)):
                    yield pool
            case ("pools", pool, _):
                yield pool
            case ("groups", group, "spec") if replica_name := _REPLICA_NAME.fullmatch(group):
                yield from (replica_name[1], replica_name[1] + (replica_name[2] or ""))
            case ("groups", group, "hold" | "generation") | ("endpoints", group) if group in snapshot.groups:
                yield snapshot.groups[group].pool
            case ("nodes", node, "status"):
                yield from (
                    spec.pool for spec in snapshot.groups.values() if any(host.node == node for host in spec.placement)
                )


def _reserved_names(snapshot: Snapshot) -> Iterator[str]:
    """Yield the names that unreadable records or the processes of a removed group still occupy."""
    for parts in map(snapshot.keys.parts, snapshot.unreadable):
        if parts[0] in ("groups", "endpoints") and parts[-1] != "status":
            yield parts[1]
    yield from (name for name in snapshot.endpoints if name not in snapshot.groups)
    yield from (part.group for part in snapshot.ranks.values() if part.group not in snapshot.groups)
    yield from (name for name in snapshot.group_status if name not in snapshot.groups and snapshot.has_processes(name))
