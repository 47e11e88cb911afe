"""Converts validated documents to stored specs, pools first so that no group precedes its pool."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from infctl.domain.operations.planner.spec import Autoscale, Placement, RolloutPolicy
from infctl.store.gpu_records import DrillPolicy, GpuResetPolicy, Policy, XidRule
from infctl.store.image_records import ImageSpec
from infctl.store.keys import Keys
from infctl.store.kv_store import KvStore
from infctl.store.records import Drain, GroupSpec, Health, Host, PoolSpec, Restart, RoleSpec
from infctl.store.slo_records import ObjectiveRecord, SloPolicy

if TYPE_CHECKING:
    from infctl.config.documents.group import WorkerPart
    from infctl.config.documents.kinds import GroupDocument, PolicyDocument, PoolDocument
    from infctl.config.documents.load import Located
    from infctl.config.documents.pool import KvStorePart
    from infctl.config.documents.replicas import RolePart
    from infctl.config.documents.slo import SloPart

Spec = PoolSpec | GroupSpec | Policy
THE_POLICY = "default"  # a cluster has one


def kind_of(spec: Spec) -> str:
    """Return the kind as documents spell it."""
    return "Policy" if isinstance(spec, Policy) else ("Pool" if isinstance(spec, PoolSpec) else "Group")


def name_of(spec: Spec) -> str:
    return THE_POLICY if isinstance(spec, Policy) else spec.name


def address(spec: Spec) -> str:
    return f"{kind_of(spec).lower()}/{name_of(spec)}"


def key_of(keys: Keys, spec: Spec) -> str:
    if isinstance(spec, Policy):
        return keys.policy
    return keys.pool_spec(spec.name) if isinstance(spec, PoolSpec) else keys.group_spec(spec.name)


def to_specs(documents: Iterable[Located]) -> list[Spec]:
    specs: list[Spec] = []
    for located in documents:
        document = located.document
        if document.kind == "Policy":
            specs.append(policy(document))
        else:
            specs.append(pool_spec(document) if document.kind == "Pool" else group_spec(document))
    return sorted(specs, key=lambda s: isinstance(s, GroupSpec))


def policy(document: PolicyDocument) -> Policy:
    """Convert a policy, sorting its rules into a canonical order."""
    spec = document.spec
    rules = sorted(spec.xids, key=lambda rule: (rule.switch, rule.number))
    return Policy(
        xids=[XidRule(number=r.number, fault_class=r.fault_class, reason=r.reason, switch=r.switch) for r in rules],
        gpu_reset=GpuResetPolicy(enabled=spec.gpu_reset.enabled, per_day=spec.gpu_reset.per_day),
        slo=_slo(spec.slo),
        drills=DrillPolicy(enabled=spec.drills.enabled),
    )


def _slo(part: SloPart) -> SloPolicy:
    service = part.service_rto
    request = part.request_rto
    tokens = part.token_rpo
    goodput = part.recovery_goodput
    return SloPolicy(
        service_rto=ObjectiveRecord(
            target=service.target, window=service.window_seconds, within=service.within_seconds
        ),
        request_rto=ObjectiveRecord(
            target=request.target, window=request.window_seconds, within=request.within_seconds
        ),
        token_rpo=ObjectiveRecord(target=tokens.target, window=tokens.window_seconds),
        recovery_goodput=ObjectiveRecord(target=goodput.target, window=goodput.window_seconds),
    )


def pool_spec(document: PoolDocument) -> PoolSpec:
    spec = document.spec
    rollout = document.spec.rollout
    return PoolSpec(
        name=document.metadata.name,
        model=spec.model,
        aliases=list(spec.aliases),
        min_ready=spec.min_ready,
        routing=spec.routing,
        seed_requests=spec.seed_requests,
        launch_wait=spec.launch_wait_seconds,
        kv_store=_kv_store(spec.kv_store) if spec.kv_store else None,
        disruptions=spec.budgets.disruptions,
        recovery_tokens=spec.budgets.recovery_tokens,
        canary_prompt=spec.canary.prompt,
        canary_tokens=spec.canary.asked,
        canary_answer=list(spec.canary.answer),
        canary_revision=spec.canary.revision,
        roles={name: _role(name, role) for name, role in spec.roles.items()},
        rollout=RolloutPolicy(
            max_surge=rollout.max_surge,
            max_unavailable=rollout.max_unavailable,
            canary=rollout.canary,
            auto_promote=rollout.auto_promote,
            auto_revert=rollout.auto_revert,
            min_healthy=rollout.min_healthy_seconds,
            progress_deadline=rollout.progress_deadline_seconds,
        ),
    )


def _kv_store(kv: KvStorePart) -> KvStore:
    return KvStore(path=kv.path, size_mib=kv.size_mib, max_age=kv.max_age_seconds, timeout=kv.timeout_seconds)


def _role(name: str, role: RolePart) -> RoleSpec:
    assert role.template is not None
    placement = role.placement
    scale = role.autoscale
    return RoleSpec(
        replicas=role.count,
        spares=role.spares,
        template=_template(role.template, name),
        placement=Placement(
            selector=dict(placement.node_selector),
            hosts=placement.hosts_per_group,
            spread_by=placement.spread_by or "",
            use_gpus=placement.use_gpus,
            gpus=list(placement.gpus),
            max_per_node=placement.max_per_node,
            gpu_model=placement.gpu_model or "",
            min_gpu_memory=placement.min_gpu_memory or 0,
        ),
        autoscale=None
        if scale is None
        else Autoscale(
            min=scale.min_replicas,
            max=scale.max_replicas,
            queue=scale.queue,
            kv_usage=scale.kv_usage,
            up_after=scale.scale_up_seconds,
            down_after=scale.scale_down_seconds,
        ),
    )


def group_spec(document: GroupDocument) -> GroupSpec:
    spec = document.spec
    hosts = [Host(node=h.node, gpus=list(h.gpus)) for h in spec.hosts] or [Host(node=spec.node or "")]
    return replace(
        _template(spec, spec.role),
        name=document.metadata.name,
        pool=spec.pool,
        node=hosts[0].node,
        # normalise a single host without GPUs
        hosts=hosts if len(hosts) > 1 or hosts[0].gpus else [],
    )


def _template(spec: WorkerPart, role: str) -> GroupSpec:
    restart = spec.restart
    drain = spec.drain
    return GroupSpec(
        name="",
        pool="",
        node="",
        role=role,
        engine=spec.engine,
        python=None if spec.image else spec.python,
        image=ImageSpec(name=spec.image, python=spec.python, mounts=list(spec.mounts)) if spec.image else None,
        model_path=spec.model_path,
        tokenizer=spec.tokenizer,
        revision=spec.revision,
        tp=spec.tensor_parallel,
        pp=spec.pipeline_parallel,
        dp=spec.data_parallel,
        ep=spec.expert_parallel,
        max_running=spec.max_running,
        max_queued=spec.max_queued,
        context_length=spec.context_length,
        deterministic=spec.deterministic,
        engine_plugin=spec.engine_plugin,
        standby=spec.standby,
        port=spec.port,
        engine_args=list(spec.engine_args),
        env=dict(spec.env),
        restart=Restart(
            first_delay=restart.first_delay_seconds,
            max_delay=restart.max_delay_seconds,
            attempts=restart.attempts,
            interval=restart.interval_seconds,
            load_deadline=restart.load_deadline_seconds,
            canary_deadline=restart.canary_deadline_seconds,
        ),
        drain=Drain(
            hand_over=drain.hand_over_seconds,
            deadline=drain.deadline_seconds,
            kill_grace=drain.kill_grace_seconds,
        ),
        health=Health(hang=spec.health.hang_seconds, warmup=spec.health.warmup),
        warmup_served=spec.health.warmup_served,
    )
