"""Builds the documents that all front ends display from a snapshot, so that they agree on every phase."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from infctl.store.gateway_workers import merge_workers
from infctl.store.model_use import find_users
from infctl.store.records.cluster import Condition, StandbyStatus, StreamRecord
from infctl.store.records.controller import PoolStatus, RoleStatus
from infctl.store.records.preparation import PreparationRecord
from infctl.view.kinds import Kind
from infctl.view.models import resources as m
from infctl.view.models.base import as_document
from infctl.view.models.gpu import GpuStatusView
from infctl.view.models.resources import ConditionView, FaultView, HostPartView, StandbyView
from infctl.view.models.specs import group_spec, pool_spec
from infctl.view.state.gateways import gateway_phase
from infctl.view.state.gpus import Gpu, action_name, every_gpu, finding_view, gpus_of, node_gpu
from infctl.view.state.groups import group_created, group_phase, group_restarts, is_listed, why_held
from infctl.view.state.hosts import HostPart, host_parts
from infctl.view.state.load import count_serving, find_slowdown
from infctl.view.state.nodes import list_groups_by_node, node_phase
from infctl.view.state.replicas import awaits_controller, is_managed, is_outdated, is_spare, sleep_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.state.verdicts import list_verdicts
from infctl.view.state.weights import list_models, state_of

Doc = dict[str, Any]


def documents(snapshot: Snapshot, kind: Kind) -> list[Doc]:
    """Return all objects of a kind, sorted by name (events by time)."""
    return [as_document(view) for view in _BUILDERS[kind](snapshot)]


def _meta(name: str, created: str | None = None) -> m.Metadata:
    return m.Metadata(name=name, created_at=created or None)


def _node_views(snapshot: Snapshot) -> list[m.NodeView]:
    groups = list_groups_by_node(snapshot)
    return [
        _node_view(snapshot, name, groups.get(name, []))
        for name in sorted({*snapshot.node_leases, *snapshot.node_status, *snapshot.node_specs})
    ]


def _node_view(snapshot: Snapshot, name: str, groups: list[str]) -> m.NodeView:
    lease = snapshot.node_leases.get(name)
    status = snapshot.node_status.get(name)
    spec = snapshot.node_specs.get(name)
    cordoned = spec.cordoned if spec else False
    if lease is None:
        phase = "NotResponding"
        reason = "LeaseGone"
    else:
        phase = node_phase(snapshot, name, groups)
        reason = spec.reason if spec and cordoned else ""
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
            gpus=[node_gpu(gpu) for gpu in gpus_of(snapshot, name)],
            gpu_driver=(status.gpu_driver or None) if status else None,
            gpu_findings=[finding_view(finding) for finding in status.gpu_findings] if status else [],
            updated_at=(status.updated_at or None) if status else None,
        ),
    )


def _gpu_views(snapshot: Snapshot) -> list[m.GpuView]:
    return [gpu_view(gpu) for gpu in every_gpu(snapshot)]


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
            cordoned=gpu.cordon is not None,
            recovery_action=action_name(record.recovery_action) or None,
            groups=record.groups,
            findings=[finding_view(finding) for finding in record.findings],
            since=record.since or None,
        ),
    )


def _pool_views(snapshot: Snapshot) -> list[m.PoolView]:
    views = []
    for name, pool in sorted(snapshot.pools.items()):
        ready = [
            endpoint for endpoint in snapshot.endpoints.values() if endpoint.pool == name and endpoint.state == "ready"
        ]
        serving = count_serving(snapshot, name)
        if not serving:
            phase = sleep_phase(snapshot, name) or "NotReady"
        elif serving < pool.min_ready:
            phase = "Degraded"
        else:
            phase = "Ready"
        groups = [group for group, spec in snapshot.groups.items() if spec.pool == name]
        roles = snapshot.pool_status[name].roles if name in snapshot.pool_status else {}
        views.append(
            m.PoolView(
                api_version=m.API_VERSION,
                metadata=_meta(name),
                spec=pool_spec(pool),
                status=m.PoolStatusView(
                    phase=phase,
                    groups=len(groups),
                    ready=len(ready),
                    revisions=sorted({endpoint.revision for endpoint in ready}),
                    outdated=sum(is_outdated(snapshot, group) for group in groups),
                    roles={role: _role_view(counts) for role, counts in roles.items()},
                    rollout=_rollout_view(snapshot, name),
                ),
            )
        )
    return views


def _role_view(role: RoleStatus) -> m.RoleStatusView:
    return m.RoleStatusView(
        desired=role.desired,
        groups=role.groups,
        ready=role.ready,
        updated=role.updated,
        spares=role.spares,
        unplaced=role.unplaced,
        why_unplaced=role.why_unplaced,
    )


def _rollout_view(snapshot: Snapshot, name: str) -> m.RolloutStateView | None:
    if name not in snapshot.pool_status and not snapshot.pools[name].roles:
        return None
    status = snapshot.pool_status.get(name) or PoolStatus(pool=name, state="pending")
    return m.RolloutStateView(
        state=status.state,
        message=status.message or None,
        hint=status.hint or None,
        only_replicas=status.rollout_state != status.state,
        observed_spec=not awaits_controller(snapshot, name),
        target=status.target or None,
        stable=status.stable or None,
        evidence=status.evidence or None,
        updated_at=status.updated_at or None,
    )


def _group_views(snapshot: Snapshot) -> list[m.GroupView]:
    return [
        _group_view(snapshot, name)
        for name in sorted({*snapshot.groups, *snapshot.group_status})
        if is_listed(snapshot, name)
    ]


def _group_view(snapshot: Snapshot, name: str) -> m.GroupView:
    spec = snapshot.groups.get(name)
    status = snapshot.group_status.get(name)
    generation = snapshot.generations.get(name)
    endpoint = snapshot.endpoints.get(name)
    faults = sorted(
        (fault for (group, _), fault in snapshot.faults.items() if group == name), key=lambda fault: fault.at_ms
    )
    spec_revision = snapshot.spec_revisions.get(name)
    last_fault = FaultView(reason=faults[-1].reason, launch=faults[-1].launch, at=faults[-1].at) if faults else None
    observed_spec = None
    if status and spec_revision and status.spec_revision:
        observed_spec = status.spec_revision == spec_revision
    return m.GroupView(
        api_version=m.API_VERSION,
        metadata=_meta(name, group_created(snapshot, name)),
        spec=group_spec(spec) if spec else None,
        status=m.GroupStatusView(
            phase=group_phase(snapshot, name).capitalize() if status else None,
            reason=(status.reason or None) if status else None,
            message=(status.message or why_held(snapshot, name) or None) if status else None,
            hint=(status.hint or None) if status else None,
            owner_heard=status.node in snapshot.node_leases if status else None,
            ready=endpoint is not None and endpoint.state == "ready",
            conditions=[_condition_view(condition) for condition in status.conditions] if status else None,
            generation=generation.generation if generation else None,
            launch=generation.launch if generation else None,
            pid=(status.pid or None) if status else None,
            processes=status.processes if status else None,
            restarts=group_restarts(snapshot, name),
            hosts=[_host_part_view(part) for part in host_parts(snapshot, name)],
            kill_at=(status.kill_at or None) if status else None,
            retry_at=(status.retry_at or None) if status else None,
            standby=_standby_view(status.standby) if status and status.standby else None,
            start_seconds=status.start_seconds if status else {},
            url=endpoint.url if endpoint else None,
            observed_spec=observed_spec,
            outdated=is_outdated(snapshot, name),
            managed=is_managed(snapshot, name),
            spare=is_spare(snapshot, name),
            slow=find_slowdown(snapshot, name) is not None,
            last_fault=last_fault,
            updated_at=(status.updated_at or None) if status else None,
        ),
    )


def _condition_view(condition: Condition) -> ConditionView:
    return ConditionView(
        type=condition.type,
        status=condition.status,
        reason=condition.reason or None,
        message=condition.message or None,
        since=condition.since or None,
    )


def _standby_view(status: StandbyStatus) -> StandbyView:
    return StandbyView(
        phase=status.phase, launch=status.launch or None, pid=status.pid or None, message=status.message or None
    )


def _host_part_view(host: HostPart) -> HostPartView:
    part = host.part
    return HostPartView(
        node=host.node,
        node_rank=host.node_rank,
        heard=host.is_node_live,
        state=part.state if part else None,
        message=(part.message or None) if part else None,
        ranks=part.ranks if part else None,
        wanted_ranks=host.wanted,
        pid=(part.pid or None) if part else None,
        gpus=list(host.gpus),
        since=(part.at or None) if part else None,
    )


def _endpoint_views(snapshot: Snapshot) -> list[m.EndpointView]:
    return [
        m.EndpointView(
            api_version=m.API_VERSION,
            metadata=_meta(name, endpoint.published_at),
            spec=None,
            status=m.EndpointStatusView(
                phase=endpoint.state.capitalize(),
                pool=endpoint.pool,
                node=endpoint.node,
                generation=endpoint.generation,
                launch=endpoint.launch,
                url=endpoint.url,
                model=endpoint.model,
                revision=endpoint.revision or None,
                tokenizer_digest=endpoint.tokenizer_digest or None,
                context_length=endpoint.context_length,
                vocab_size=endpoint.vocab_size,
                max_running=endpoint.max_running,
                max_queued=endpoint.max_queued,
                deterministic=endpoint.deterministic,
                capabilities=list(endpoint.capabilities),
            ),
        )
        for name, endpoint in sorted(snapshot.endpoints.items())
    ]


def _stream_views(snapshot: Snapshot) -> Iterator[m.StreamView]:
    """Yield streams lazily; there may be many thousands."""
    for name, stream in sorted(snapshot.streams.items()):
        yield stream_view(name, stream)


def stream_view(name: str, stream: StreamRecord) -> m.StreamView:
    return m.StreamView(
        api_version=m.API_VERSION,
        metadata=_meta(name, stream.started_at),
        spec=None,
        status=m.StreamStatusView(
            phase=stream.state,
            owner=stream.owner,
            term=stream.term,
            attempt=stream.attempt,
            model=stream.model or None,
            client=stream.principal or None,
            contract=stream.contract or None,
            contract_reason=stream.contract_reason or None,
            group=stream.group or None,
            launch=stream.launch or None,
            prompt_tokens=stream.prompt_tokens,
            committed_tokens=stream.committed,
            migrations=stream.migrations,
            replayed_tokens=stream.replayed_tokens,
            preparation=preparation_view(stream.preparation),
            finish_reason=stream.finish_reason or None,
            error=stream.error or None,
            detached=stream.detached,
            deadline_at=stream.deadline or None,
            updated_at=stream.updated_at or None,
        ),
    )


def preparation_view(preparation: PreparationRecord | None, *, is_live: bool = False) -> m.PreparationView | None:
    """Progress is shown only if it `is_live`, from the gateway: a record has that of the move's start."""
    if preparation is None:
        return None
    return m.PreparationView(
        group=preparation.group,
        source=preparation.source,
        why=preparation.why or None,
        tokens=preparation.tokens,
        prefilled_tokens=preparation.prefilled if is_live else None,
    )


def _gateway_views(snapshot: Snapshot) -> list[m.GatewayView]:
    return [
        m.GatewayView(
            api_version=m.API_VERSION,
            metadata=_meta(name, gateway.started_at),
            spec=None,
            status=m.GatewayStatusView(
                phase=gateway_phase(snapshot, name),
                incarnation=gateway.incarnation,
                url=gateway.url,
                peer=gateway.peer or None,
                admin=gateway.stats.get("admin", "") or None,
                version=gateway.version or None,
                streams=gateway.streams,
                queued=gateway.queued,
                snapshot_revision=gateway.snapshot_revision or None,
                snapshot_age_seconds=round(gateway.snapshot_age_ms / 1000.0, 3),
                updated_at=gateway.updated_at or None,
            ),
        )
        for name, gateway in sorted(merge_workers(snapshot.gateways).items())
    ]


def _event_views(snapshot: Snapshot) -> list[m.EventView]:
    return [
        m.EventView(
            api_version=m.API_VERSION,
            metadata=_meta(name, event.at),
            spec=None,
            status=m.EventStatusView(
                type=event.kind,
                subject=event.subject,
                actor=event.actor,
                reason=event.reason or None,
                fault_id=event.fault_id or None,
                message=event.message or None,
                fields=event.fields,
            ),
        )
        for name, event in sorted(snapshot.events.items(), key=lambda item: (item[1].at, item[0]))
    ]


def _verdict_views(snapshot: Snapshot) -> Iterator[m.VerdictView]:
    for name, verdict in list_verdicts(snapshot).items():
        request = snapshot.poison_requests.get(name)
        limit = snapshot.load_limits.get(name)
        yield m.VerdictView(
            api_version=m.API_VERSION,
            metadata=_meta(name, verdict.record.at),
            spec=None,
            status=m.VerdictStatusView(
                type=verdict.type,
                message=verdict.message,
                hint=verdict.hint,
                launches=list(verdict.record.launches),
                expires_at=verdict.record.expires_at,
                model=request.model if request else None,
                client=(request.principal or None) if request else None,
                stream=(request.stream or None) if request else None,
                pool=limit.pool if limit else None,
                limit=limit.limit if limit else None,
            ),
        )


def _model_views(snapshot: Snapshot) -> Iterator[m.ModelView]:
    for name, copies in list_models(snapshot).items():
        largest = max(copies.values(), key=lambda copy: copy.full_size)
        views = [
            m.ModelCopyView(
                node=node,
                state=state_of(copy),
                size_bytes=copy.size,
                removable=copy.is_ours,
                message=copy.problem or None,
            )
            for node, copy in copies.items()
        ]
        status = m.ModelStatusView(
            source=largest.model,
            commit=largest.commit or None,
            size_bytes=largest.full_size or None,
            pools=find_users(snapshot, largest),
            copies=views,
        )
        yield m.ModelView(api_version=m.API_VERSION, metadata=_meta(name), spec=None, status=status)


_BUILDERS: dict[Kind, Callable[[Snapshot], Iterable[Any]]] = {
    Kind.NODE: _node_views,
    Kind.GPU: _gpu_views,
    Kind.POOL: _pool_views,
    Kind.GROUP: _group_views,
    Kind.ENDPOINT: _endpoint_views,
    Kind.STREAM: _stream_views,
    Kind.GATEWAY: _gateway_views,
    Kind.EVENT: _event_views,
    Kind.VERDICT: _verdict_views,
    Kind.MODEL: _model_views,
}
