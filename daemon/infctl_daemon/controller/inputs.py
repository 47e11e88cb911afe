"""Translates a snapshot into the planner's input.

Invariants: a pool with an unreadable record that bears on it is left alone; a group never inherits the status of an
earlier group of its name; no group is placed on a daemon of 0.1.0, which ignores parts of a template.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any, TypeVar

import msgspec

from infctl.domain.operations.intents import IntentKind
from infctl.domain.operations.planner import spec as domain
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Gpu, Group, Load, Node, Pool
from infctl.domain.request.poison import PoisonCounts
from infctl.store.controller_records import CONTROLLER
from infctl.store.gateway_records import LaunchLoad
from infctl.store.image_records import PullStatus
from infctl.store.intent_records import Intent
from infctl.store.records import GroupSpec, NodeSpec, NodeStatus, PoolSpec
from infctl.store.spec_hash import template_hash
from infctl.store.stamp import now_ms
from infctl_daemon.controller.snapshot import Snapshot
from infctl_daemon.engine.argv import uses_gpus

T = TypeVar("T")
_SUMMED = ("streams", "tokens", "waiting", "attempts", "failures", "unpaired", "prompt_tokens", "cached_tokens",
           "just_sent", "served", "probes")  # fmt: skip
_AVERAGED = ("kv_usage", "ttft_ms", "itl_ms", "prefill_tokens_per_s")
_REPLICA = re.compile(r"(.+?)(-prefill|-decode)?-\d+")


def convert(value: object, kind: type[T]) -> T:
    """Translate between a record and the planner's type that mirrors it."""
    return msgspec.convert(value, kind, from_attributes=True)


def cluster_of(s: Snapshot) -> Cluster:
    drains = _pending_drains(s)
    loads: dict[str, list[LaunchLoad]] = defaultdict(list)
    for gateway in s.gateways.values():
        for launch, load in gateway.launches.items():
            loads[launch].append(load)
    unreadable = set(_unreadable_pools(s))
    hosts = {host.node for spec in s.groups.values() for host in spec.placement}
    names = sorted({*s.node_status, *s.node_specs, *s.node_leases, *hosts})
    return Cluster(
        nodes=[_node(s, name, f"node/{name}" in drains) for name in names],
        groups=[_group(s, spec, drains, loads) for spec in s.groups.values()],
        pools=[_pool(s, spec) for name, spec in s.pools.items() if name not in unreadable],
        unreadable_pools=unreadable,
        reserved_names=set(_reserved_names(s)),
    )


def needs_load(s: Snapshot) -> bool:
    """Check whether a pool is autoscaled or changing, so that its plan depends on the gateways' figures."""
    for name, pool in s.pools.items():
        status = s.pool_status.get(name)
        current = status is not None and status.spec_revision == s.revision_of(s.keys.pool_spec(name))
        steady = current and status is not None and status.state in (domain.State.COMPLETE, domain.State.REVERTED)
        is_watched = status is not None and bool(status.previous)
        if any(role.autoscale or is_watched or not steady for role in pool.roles.values()):
            return True
    return False


def is_too_old(s: Snapshot, node: str) -> bool:
    return node in s.node_leases and not s.node_leases[node].content_revisions


def _node(s: Snapshot, name: str, draining: bool) -> Node:
    spec = s.node_specs.get(name, NodeSpec())
    status = s.node_status.get(name, NodeStatus(node=name))
    unknown = name not in s.node_status or s.keys.node_spec(name) in s.unreadable
    return Node(
        name=name,
        alive=s.is_alive(name),
        labels=status.labels,
        gpus=convert(status.gpus, list[Gpu]),
        cordoned=spec.cordoned or draining or (s.is_alive(name) and unknown) or is_too_old(s, name),
        drained=bool(spec.drain) or draining,
        knows_images=name not in s.node_leases or s.node_leases[name].images,
    )


def _group(s: Snapshot, spec: GroupSpec, drains: dict[str, Intent], loads: dict[str, list[LaunchLoad]]) -> Group:
    name = spec.name
    status = s.group_status.get(name)
    endpoint = s.endpoints.get(name)
    hold = s.holds.get(name)
    if status and (status.node != spec.node or status.spec_revision < s.kvs[s.keys.group_spec(name)].create_revision):
        status = None
    generation = s.generations.get(name)
    target = s.fence_target(name)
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
        restarts=generation.restarts if generation and generation.created_at == spec.created_at else 0,
        message=status.message if status else "",
        drained_by=_drained_by(s, spec, drains),
        stopped=hold is not None and hold.state == "drained",
        fenced=target is None or target.generation.fenced,
        load=_load(loads.get(endpoint.launch, ()) if endpoint else ()),
        model=endpoint.model if endpoint else "",
        max_running=(endpoint or spec).max_running,
    )


def _pending_drains(s: Snapshot) -> dict[str, Intent]:
    """Return the drains and restarts that run or may still start, by target."""
    now = now_ms()
    return {
        intent.target: intent
        for intent in s.open_intents()
        if intent.kind in (IntentKind.DRAIN, IntentKind.RESTART)
        and (s.intent_status.get(intent.intent) or now < intent.not_after_ms)
    }


def _drained_by(s: Snapshot, spec: GroupSpec, drains: dict[str, Intent]) -> DrainedBy:
    cause = s.holds.get(spec.name) or drains.get(f"group/{spec.name}")
    if cause is None:
        return DrainedBy.NODE if any(f"node/{host.node}" in drains for host in spec.placement) else DrainedBy.NOBODY
    if cause.actor == CONTROLLER:
        return DrainedBy.CONTROLLER
    return DrainedBy.OPERATOR if isinstance(cause, Intent) or cause.by.startswith("group/") else DrainedBy.NODE


def _load(reports: Sequence[LaunchLoad]) -> Load:
    fields: dict[str, Any] = {name: sum(getattr(one, name) for one in reports) for name in _SUMMED}
    for name in _AVERAGED:
        if values := [value for one in reports if (value := getattr(one, name)) is not None]:
            fields[name] = fmean(values)
    return Load(**fields)


def _pool(s: Snapshot, spec: PoolSpec) -> Pool:
    control = s.controls.get(spec.name)
    status = s.pool_status.get(spec.name)
    # during and after the rollout of a new name, groups serve another one than the spec's
    models = {spec.model} | {endpoint.model for endpoint in s.endpoints.values() if endpoint.pool == spec.name}
    gateways = s.gateways.values()
    queued = sum(gateway.queued_by_model.get(model, 0) for gateway in gateways for model in models)
    poison = [counts for gateway in gateways for model, counts in gateway.poison.items() if model in models]
    pulls = _find_open_pulls(s, spec)
    return Pool(
        spec=convert(spec, domain.PoolSpec),
        template_hash=template_hash(spec),
        control=convert(control, domain.RolloutControl) if control else domain.RolloutControl(),
        status=convert(status, domain.PoolStatus) if status else None,
        queued=queued if gateways else None,
        refused_per_s=sum(gateway.refused_per_s.get(model, 0.0) for gateway in gateways for model in models),
        poison=PoisonCounts(sum(counts.suspects for counts in poison), sum(counts.finished for counts in poison)),
        is_probed=any(gateway.sends_probes for gateway in gateways),
        missing_images={node: pull.message for node, pull in pulls.items()},
        is_pulling=any(not pull.has_failed and s.is_alive(node) for node, pull in pulls.items()),
    )


def _find_open_pulls(s: Snapshot, spec: PoolSpec) -> dict[str, PullStatus]:
    """Return the hosts of the pool's groups that cannot run the images of its spec yet."""
    if not any(role.template.image for role in spec.roles.values()):
        return {}
    revision = template_hash(spec)
    pulls = {}
    for node in {host.node for group in s.groups.values() if group.pool == spec.name for host in group.placement}:
        pull = s.node_status[node].pulls.get(spec.name) if node in s.node_status else None
        if pull is None or pull.template_hash != revision:
            pull = PullStatus(template_hash=revision, message="its daemon has not begun the pull", has_failed=True)
        if pull.message:
            pulls[node] = pull
    return pulls


def _unreadable_pools(s: Snapshot) -> Iterator[str]:
    for key in s.unreadable:
        match s.keys.parts(key):
            case ("pools", pool, "status"):  # applying the pool again is the way to discard it
                if s.revision_of(key) > s.revision_of(s.keys.pool_spec(pool)):
                    yield pool
            case ("pools", pool, _):
                yield pool
            case ("groups", group, "spec") if name := _REPLICA.fullmatch(group):
                yield from (name[1], name[1] + (name[2] or ""))
            case ("groups", group, "hold" | "generation") | ("endpoints", group) if group in s.groups:
                yield s.groups[group].pool
            case ("nodes", node, "status"):
                yield from (g.pool for g in s.groups.values() if any(host.node == node for host in g.placement))


def _reserved_names(s: Snapshot) -> Iterator[str]:
    """Yield the names that unreadable records or the processes of a removed group still occupy."""
    for parts in map(s.keys.parts, s.unreadable):
        if parts[0] in ("groups", "endpoints") and parts[-1] != "status":
            yield parts[1]
    yield from (name for name in s.endpoints if name not in s.groups)
    yield from (part.group for part in s.ranks.values() if part.group not in s.groups)
    yield from (name for name in s.group_status if name not in s.groups and s.has_processes(name))
