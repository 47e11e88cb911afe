"""Builds the documents that all front ends display from a snapshot, so that they agree on every phase."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import msgspec

from infctl.store.controller_records import PoolStatus, RoleStatus
from infctl.store.gateway_workers import merge_workers
from infctl.store.records import StandbyStatus, StreamRecord
from infctl.view.kinds import Kind
from infctl.view.models import resources as m
from infctl.view.models.base import View
from infctl.view.models.gpu import GpuStatusView
from infctl.view.models.resources import ConditionView, FaultView, HostPartView, StandbyView
from infctl.view.models.specs import group_spec, pool_spec
from infctl.view.state.drains import (
    gateway_phase,
    group_created,
    group_phase,
    group_restarts,
    is_there,
    node_phase,
    placed,
    why_held,
)
from infctl.view.state.gpus import Gpu, action_name, every_gpu, finding_view, gpus_of, node_gpu
from infctl.view.state.hosts import HostPart, host_parts
from infctl.view.state.load import count_serving, find_slowdown
from infctl.view.state.replicas import awaits_controller, is_managed, is_outdated, is_spare
from infctl.view.state.snapshot import Snapshot

Doc = dict[str, Any]
T = TypeVar("T")


def documents(snapshot: Snapshot, kind: Kind) -> list[Doc]:
    """Return all objects of a kind, sorted by name (events by time)."""
    return [as_document(view) for view in _MAKERS[kind](snapshot)]


def as_document(view: View) -> Doc:
    plain: Doc = msgspec.to_builtins(view)
    return {"apiVersion": plain.pop("apiVersion"), **plain}


def as_list(kind: Kind | None, items: list[Doc], revision: int | None) -> Doc:
    """Wrap items in a list document, even a single one, so scripts see one shape. `kind` None means mixed kinds."""
    title = kind.title if kind else ""
    return {"apiVersion": m.API_VERSION, "kind": f"{title}List", "metadata": {"revision": revision}, "items": items}


def kind_of(document: Doc) -> Kind:
    return Kind(str(document["kind"]).lower())


def _meta(name: str, created: str | None = None) -> m.Metadata:
    return m.Metadata(name=name, created_at=created or None)


def _nodes(s: Snapshot) -> list[m.NodeView]:
    groups = placed(s)
    return [_node(s, name, groups.get(name, [])) for name in sorted({*s.node_leases, *s.node_status, *s.node_specs})]


def _node(s: Snapshot, name: str, groups: list[str]) -> m.NodeView:
    lease = s.node_leases.get(name)
    status = s.node_status.get(name)
    spec = s.node_specs.get(name)
    cordoned = spec.cordoned if spec else False
    phase = "NotResponding" if lease is None else node_phase(s, name, groups)
    reason = "LeaseGone" if lease is None else (spec.reason if spec and cordoned else "")
    return m.NodeView(
        api_version=m.API_VERSION,
        metadata=_meta(name, lease.started_at if lease else None),
        spec=m.NodeSpecView(cordoned=cordoned, reason=spec.reason if spec else "", actor=spec.actor if spec else ""),
        status=m.NodeStatusView(
            phase=phase,
            reason=reason or None,
            address=lease.address if lease else None,
            boot_id=lease.boot_id if lease else None,
            version=lease.version if lease else None,
            labels=status.labels if status else {},
            cpus=(status.cpus or None) if status else None,
            memory_bytes=(status.memory_bytes or None) if status else None,
            groups=groups,
            conditions=status.conditions if status else None,
            gpus=[node_gpu(gpu) for gpu in gpus_of(s, name)],
            gpu_driver=(status.gpu_driver or None) if status else None,
            gpu_findings=[finding_view(finding) for finding in status.gpu_findings] if status else [],
            updated_at=(status.updated_at or None) if status else None,
        ),
    )


def _gpus(s: Snapshot) -> list[m.GpuView]:
    return [gpu_view(gpu) for gpu in every_gpu(s)]


def gpu_view(gpu: Gpu) -> m.GpuView:
    record = gpu.record
    return m.GpuView(
        api_version=m.API_VERSION,
        metadata=_meta(gpu.name),
        spec=None,
        status=GpuStatusView(
            node=gpu.node,
            index=gpu.index,
            uuid=record.uuid or None,
            pci=record.pci,
            model=record.model or None,
            memory_bytes=record.memory_total or None,
            driver=gpu.driver or None,
            state=gpu.state,
            reason=gpu.reason or None,
            message=record.message or None,
            action=record.action or None,
            held=record.held,
            recovery_action=action_name(record.recovery_action) or None,
            groups=record.groups,
            findings=[finding_view(finding) for finding in record.findings],
            since=record.since or None,
        ),
    )


def _pools(s: Snapshot) -> list[m.PoolView]:
    found = []
    for name, pool in sorted(s.pools.items()):
        ready = [e for e in s.endpoints.values() if e.pool == name and e.state == "ready"]
        serving = count_serving(s, name)
        groups = [group for group, spec in s.groups.items() if spec.pool == name]
        roles = s.pool_status[name].roles if name in s.pool_status else {}
        found.append(
            m.PoolView(
                api_version=m.API_VERSION,
                metadata=_meta(name),
                spec=pool_spec(pool),
                status=m.PoolStatusView(
                    phase="Ready" if serving >= max(1, pool.min_ready) else ("Degraded" if serving else "NotReady"),
                    groups=len(groups),
                    ready=len(ready),
                    revisions=sorted({e.revision for e in ready}),
                    outdated=sum(is_outdated(s, group) for group in groups),
                    roles={role: _role(one) for role, one in roles.items()},
                    rollout=_rollout(s, name),
                ),
            )
        )
    return found


def _role(role: RoleStatus) -> m.RoleStatusView:
    return m.RoleStatusView(
        desired=role.desired,
        groups=role.groups,
        ready=role.ready,
        updated=role.updated,
        spares=role.spares,
        unplaced=role.unplaced,
        why_unplaced=role.why_unplaced,
    )


def _rollout(s: Snapshot, name: str) -> m.RolloutStateView | None:
    if name not in s.pool_status and not s.pools[name].roles:
        return None
    status = s.pool_status.get(name) or PoolStatus(pool=name, state="pending")
    return m.RolloutStateView(
        state=status.state,
        message=status.message or None,
        hint=status.hint or None,
        observed_spec=not awaits_controller(s, name),
        target=status.target or None,
        stable=status.stable or None,
        evidence=status.evidence or None,
        updated_at=status.updated_at or None,
    )


def _groups(s: Snapshot) -> list[m.GroupView]:
    return [_group(s, name) for name in sorted({*s.groups, *s.group_status}) if is_there(s, name)]


def _group(s: Snapshot, name: str) -> m.GroupView:
    spec = s.groups.get(name)
    status = s.group_status.get(name)
    generation = s.generations.get(name)
    endpoint = s.endpoints.get(name)
    faults = sorted((f for (g, _), f in s.faults.items() if g == name), key=lambda f: f.at_ms)
    wanted = s.spec_revisions.get(name)
    return m.GroupView(
        api_version=m.API_VERSION,
        metadata=_meta(name, group_created(s, name)),
        spec=group_spec(spec) if spec else None,
        status=m.GroupStatusView(
            phase=group_phase(s, name).capitalize() if status else None,
            reason=(status.reason or None) if status else None,
            message=(status.message or why_held(s, name) or None) if status else None,
            hint=(status.hint or None) if status else None,
            owner_heard=status.node in s.node_leases if status else None,
            ready=endpoint is not None and endpoint.state == "ready",
            conditions=[
                ConditionView(
                    type=c.type,
                    status=c.status,
                    reason=c.reason or None,
                    message=c.message or None,
                    since=c.since or None,
                )
                for c in status.conditions
            ]
            if status
            else None,
            generation=generation.generation if generation else None,
            launch=generation.launch if generation else None,
            pid=(status.pid or None) if status else None,
            processes=status.processes if status else None,
            restarts=group_restarts(s, name),
            hosts=[_host_part(part) for part in host_parts(s, name)],
            kill_at=(status.kill_at or None) if status else None,
            standby=_standby(status.standby) if status and status.standby else None,
            start_seconds=status.start_seconds if status else {},
            url=endpoint.url if endpoint else None,
            observed_spec=status.spec_revision == wanted if status and wanted and status.spec_revision else None,
            outdated=is_outdated(s, name),
            managed=is_managed(s, name),
            spare=is_spare(s, name),
            slow=find_slowdown(s, name) is not None,
            last_fault=FaultView(reason=faults[-1].reason, launch=faults[-1].launch, at=faults[-1].at)
            if faults
            else None,
            updated_at=(status.updated_at or None) if status else None,
        ),
    )


def _standby(status: StandbyStatus) -> StandbyView:
    return StandbyView(
        phase=status.phase, launch=status.launch or None, pid=status.pid or None, message=status.message or None
    )


def _host_part(host: HostPart) -> HostPartView:
    part = host.part
    return HostPartView(
        node=host.node,
        node_rank=host.node_rank,
        heard=host.heard,
        state=part.state if part else None,
        message=(part.message or None) if part else None,
        ranks=part.ranks if part else None,
        wanted_ranks=host.wanted,
        pid=(part.pid or None) if part else None,
        gpus=list(host.gpus),
        since=(part.at or None) if part else None,
    )


def _endpoints(s: Snapshot) -> list[m.EndpointView]:
    return [
        m.EndpointView(
            api_version=m.API_VERSION,
            metadata=_meta(name, e.published_at),
            spec=None,
            status=m.EndpointStatusView(
                phase=e.state.capitalize(),
                pool=e.pool,
                node=e.node,
                generation=e.generation,
                launch=e.launch,
                url=e.url,
                model=e.model,
                revision=e.revision or None,
                tokenizer_digest=e.tokenizer_digest or None,
                context_length=e.context_length,
                vocab_size=e.vocab_size,
                max_running=e.max_running,
                max_queued=e.max_queued,
                deterministic=e.deterministic,
                capabilities=list(e.capabilities),
            ),
        )
        for name, e in sorted(s.endpoints.items())
    ]


def _streams(s: Snapshot) -> Iterator[m.StreamView]:
    """Yield streams lazily; there may be many thousands."""
    for name, r in sorted(s.streams.items()):
        yield stream_view(name, r)


def stream_view(name: str, r: StreamRecord) -> m.StreamView:
    return m.StreamView(
        api_version=m.API_VERSION,
        metadata=_meta(name, r.started_at),
        spec=None,
        status=m.StreamStatusView(
            phase=r.state,
            owner=r.owner,
            term=r.term,
            attempt=r.attempt,
            model=r.model or None,
            client=r.principal or None,
            contract=r.contract or None,
            contract_reason=r.contract_reason or None,
            group=r.group or None,
            launch=r.launch or None,
            prompt_tokens=r.prompt_tokens,
            committed_tokens=r.committed,
            migrations=r.migrations,
            replayed_tokens=r.replayed_tokens,
            finish_reason=r.finish_reason or None,
            error=r.error or None,
            detached=r.detached,
            deadline_at=r.deadline or None,
            updated_at=r.updated_at or None,
        ),
    )


def _gateways(s: Snapshot) -> list[m.GatewayView]:
    return [
        m.GatewayView(
            api_version=m.API_VERSION,
            metadata=_meta(name, g.started_at),
            spec=None,
            status=m.GatewayStatusView(
                phase=gateway_phase(s, name),
                incarnation=g.incarnation,
                url=g.url,
                peer=g.peer or None,
                admin=g.stats.get("admin", "") or None,
                version=g.version or None,
                streams=g.streams,
                queued=g.queued,
                snapshot_revision=g.snapshot_revision or None,
                snapshot_age_seconds=round(g.snapshot_age_ms / 1000.0, 3),
                updated_at=g.updated_at or None,
            ),
        )
        for name, g in sorted(merge_workers(s.gateways).items())
    ]


def _events(s: Snapshot) -> list[m.EventView]:
    return [
        m.EventView(
            api_version=m.API_VERSION,
            metadata=_meta(name, e.at),
            spec=None,
            status=m.EventStatusView(
                type=e.kind,
                subject=e.subject,
                actor=e.actor,
                reason=e.reason or None,
                fault_id=e.fault_id or None,
                message=e.message or None,
                fields=e.fields,
            ),
        )
        for name, e in sorted(s.events.items(), key=lambda item: (item[1].at, item[0]))
    ]


_MAKERS: dict[Kind, Callable[[Snapshot], Iterable[Any]]] = {
    Kind.NODE: _nodes,
    Kind.GPU: _gpus,
    Kind.POOL: _pools,
    Kind.GROUP: _groups,
    Kind.ENDPOINT: _endpoints,
    Kind.STREAM: _streams,
    Kind.GATEWAY: _gateways,
    Kind.EVENT: _events,
}
