"""Pool, group and policy specs as documents: the format of `infctl apply`, with all defaults filled in."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from infctl.store.gpu_records import Policy
from infctl.store.kv_store import KvStore
from infctl.store.records import GroupSpec, PoolSpec, RoleSpec
from infctl.store.slo_records import ObjectiveRecord
from infctl.view.models.base import View


class CanaryView(View, frozen=True, kw_only=True):
    """The test request whose output every launch must reproduce. `answer` is the expected output, if set."""

    prompt: str
    tokens: int
    answer: list[int]
    revision: str


class BudgetsView(View, frozen=True, kw_only=True):
    """Limits on groups in planned downtime and on tokens being replayed after faults (0: no configured limit)."""

    disruptions: int
    recovery_tokens: int


class KvStoreSpecView(View, frozen=True, kw_only=True):
    """The folder in which the pool's groups share KV, its limits, and how long a read may take."""

    path: str
    size_mib: int
    max_age_seconds: float
    timeout_seconds: float


class RestartView(View, frozen=True, kw_only=True):
    """Restart backoff, restart limit and start-up timeouts."""

    first_delay_seconds: float
    max_delay_seconds: float
    attempts: int
    interval_seconds: float
    load_deadline_seconds: float
    canary_deadline_seconds: float


class DrainView(View, frozen=True, kw_only=True):
    """Times from the start of a drain. SIGTERM is sent `killGraceSeconds` before the deadline, SIGKILL at it."""

    hand_over_seconds: float
    deadline_seconds: float
    kill_grace_seconds: float


class HealthView(View, frozen=True, kw_only=True):
    """How long a launch may stall before it is terminated, and whether new launches are warmed up."""

    hang_seconds: float
    warmup: bool
    warmup_served: bool = False


class HostView(View, frozen=True, kw_only=True):
    """One host of a group. `gpus` is empty if the spec does not name them."""

    node: str
    gpus: list[str]


class GroupSpecView(View, frozen=True, kw_only=True):
    """One worker group as it was applied. `node` is the owner: the first of `hosts`."""

    pool: str
    node: str
    hosts: list[HostView]
    role: str
    engine: str
    python: str
    image: str | UnsetType = UNSET
    mounts: list[str] | UnsetType = UNSET
    model_path: str
    tokenizer: str
    revision: str
    tensor_parallel: int
    pipeline_parallel: int
    data_parallel: int
    expert_parallel: int
    max_running: int
    max_queued: int
    context_length: int
    deterministic: bool
    engine_plugin: bool
    standby: bool
    port: int
    engine_args: list[str]
    env: dict[str, str]
    restart: RestartView
    drain: DrainView
    health: HealthView


TemplateView: Any = msgspec.defstruct(
    "TemplateView",
    [
        (f.name, f.type, f.default)
        for f in msgspec.structs.fields(GroupSpecView)
        if f.name not in ("pool", "node", "hosts", "role")
    ],
    bases=(View,),
    kw_only=True,
    namespace={"__doc__": "The spec of each replica: that of a group, without its pool, hosts and role."},
)


class PlacementView(View, frozen=True, kw_only=True):
    """Where the controller may put groups. `gpus` restricts the choice on every node; `maxPerNode` 0 means 64."""

    node_selector: dict[str, str]
    hosts_per_group: int
    spread_by: str | None
    use_gpus: bool
    gpus: list[str]
    max_per_node: int
    gpu_model: str | UnsetType = UNSET
    min_gpu_memory: str | UnsetType = UNSET


class AutoscaleView(View, frozen=True, kw_only=True):
    """Groups are added above `queue` waiting requests per group, or above the share `kvUsage` of KV memory in use."""

    min_replicas: int
    max_replicas: int
    queue: float
    kv_usage: float
    scale_up_seconds: float
    scale_down_seconds: float


class RolloutPolicyView(View, frozen=True, kw_only=True):
    """How a changed template replaces the old groups. Counts are groups of each role."""

    max_surge: int
    max_unavailable: int
    canary: int
    auto_promote: bool
    auto_revert: bool
    min_healthy_seconds: float
    progress_deadline_seconds: float


class RoleSpecView(View, frozen=True, kw_only=True):
    """The groups of one role that the controller keeps running."""

    replicas: int
    spares: int
    template: TemplateView
    placement: PlacementView
    autoscale: AutoscaleView | UnsetType = UNSET


class PoolSpecView(View, frozen=True, kw_only=True):
    """`model` is the name that clients request. The keys from `replicas` on are present only with a template."""

    model: str
    aliases: tuple[str, ...] = ()
    min_ready: int
    routing: str
    seed_requests: bool = False
    launch_wait_seconds: float = 0.0
    kv_store: KvStoreSpecView | UnsetType = UNSET
    budgets: BudgetsView
    canary: CanaryView
    replicas: int | UnsetType = UNSET
    spares: int | UnsetType = UNSET
    template: TemplateView | UnsetType = UNSET
    placement: PlacementView | UnsetType = UNSET
    autoscale: AutoscaleView | UnsetType = UNSET
    prefill: RoleSpecView | UnsetType = UNSET
    decode: RoleSpecView | UnsetType = UNSET
    rollout: RolloutPolicyView | UnsetType = UNSET


class XidRuleView(View, frozen=True, kw_only=True):
    """Overrides the catalogue's class for an Xid (an SXid if `switch` is true)."""

    number: int
    switch: bool
    fault_class: str = msgspec.field(name="class")
    reason: str


class GpuResetView(View, frozen=True, kw_only=True):
    """Whether daemons may reset GPUs automatically, and how often per GPU and day."""

    enabled: bool
    per_day: int


class TimedObjectiveView(View, frozen=True, kw_only=True):
    """`target` is the share that must recover within `withinSeconds`."""

    within_seconds: float
    target: float
    window_seconds: float


class PlainObjectiveView(View, frozen=True, kw_only=True):
    """`target` is the share that must be good."""

    target: float
    window_seconds: float


class SloPolicyView(View, frozen=True, kw_only=True):
    """Objectives for the impact of faults on clients; `infctl slo` reports on them."""

    service_rto: TimedObjectiveView
    request_rto: TimedObjectiveView
    token_rpo: PlainObjectiveView
    recovery_goodput: PlainObjectiveView


class DrillsView(View, frozen=True, kw_only=True):
    """Whether node daemons inject the faults that `infctl drill` requests."""

    enabled: bool


class PolicySpecView(View, frozen=True, kw_only=True):
    """Cluster-wide policy for GPU faults, service level objectives and drills."""

    xids: list[XidRuleView]
    gpu_reset: GpuResetView
    slo: SloPolicyView
    drills: DrillsView


def policy_spec(policy: Policy) -> PolicySpecView:
    return PolicySpecView(
        xids=[
            XidRuleView(number=rule.number, switch=rule.switch, fault_class=rule.fault_class, reason=rule.reason)
            for rule in policy.xids
        ],
        gpu_reset=GpuResetView(enabled=policy.gpu_reset.enabled, per_day=policy.gpu_reset.per_day),
        slo=SloPolicyView(
            service_rto=_timed(policy.slo.service_rto),
            request_rto=_timed(policy.slo.request_rto),
            token_rpo=_plain(policy.slo.token_rpo),
            recovery_goodput=_plain(policy.slo.recovery_goodput),
        ),
        drills=DrillsView(enabled=policy.drills.enabled),
    )


def _timed(one: ObjectiveRecord) -> TimedObjectiveView:
    return TimedObjectiveView(within_seconds=one.within or 0.0, target=one.target, window_seconds=one.window)


def _plain(one: ObjectiveRecord) -> PlainObjectiveView:
    return PlainObjectiveView(target=one.target, window_seconds=one.window)


def pool_spec(pool: PoolSpec) -> PoolSpecView:
    roles = {name: role_spec(role) for name, role in pool.roles.items()}
    rollout = pool.rollout
    policy = RolloutPolicyView(
        max_surge=rollout.max_surge,
        max_unavailable=rollout.max_unavailable,
        canary=rollout.canary,
        auto_promote=rollout.auto_promote,
        auto_revert=rollout.auto_revert,
        min_healthy_seconds=rollout.min_healthy,
        progress_deadline_seconds=rollout.progress_deadline,
    )
    return PoolSpecView(
        model=pool.model,
        aliases=tuple(pool.aliases),
        min_ready=pool.min_ready,
        routing=pool.routing,
        seed_requests=pool.seed_requests,
        launch_wait_seconds=pool.launch_wait,
        kv_store=kv_store_spec(pool.kv_store) if pool.kv_store else UNSET,
        budgets=BudgetsView(disruptions=pool.disruptions, recovery_tokens=pool.recovery_tokens),
        canary=CanaryView(
            prompt=pool.canary_prompt,
            tokens=pool.canary_tokens,
            answer=list(pool.canary_answer),
            revision=pool.canary_revision,
        ),
        **(msgspec.structs.asdict(roles["unified"]) if "unified" in roles else {}),
        prefill=roles.get("prefill", UNSET),
        decode=roles.get("decode", UNSET),
        rollout=policy if roles else UNSET,
    )


def role_spec(role: RoleSpec) -> RoleSpecView:
    group = group_spec(role.template)
    placement = role.placement
    scale = role.autoscale
    return RoleSpecView(
        replicas=role.replicas,
        spares=role.spares,
        template=TemplateView(**{name: getattr(group, name) for name in TemplateView.__struct_fields__}),
        placement=PlacementView(
            node_selector=dict(placement.selector),
            hosts_per_group=placement.hosts,
            spread_by=placement.spread_by or None,
            use_gpus=placement.use_gpus,
            gpus=list(placement.gpus),
            max_per_node=placement.max_per_node,
            gpu_model=placement.gpu_model or UNSET,
            min_gpu_memory=_format_memory(placement.min_gpu_memory) if placement.min_gpu_memory else UNSET,
        ),
        autoscale=UNSET
        if scale is None
        else AutoscaleView(
            min_replicas=scale.min,
            max_replicas=scale.max,
            queue=scale.queue,
            kv_usage=scale.kv_usage,
            scale_up_seconds=scale.up_after,
            scale_down_seconds=scale.down_after,
        ),
    )


def group_spec(spec: GroupSpec) -> GroupSpecView:
    restart = spec.restart
    drain = spec.drain
    return GroupSpecView(
        pool=spec.pool,
        node=spec.node,
        hosts=[HostView(node=h.node, gpus=list(h.gpus)) for h in spec.placement],
        role=spec.role,
        engine=spec.engine,
        python=(spec.image or spec).python or "",
        image=spec.image.name if spec.image else UNSET,
        mounts=list(spec.image.mounts) if spec.image else UNSET,
        model_path=spec.model_path,
        tokenizer=spec.tokenizer,
        revision=spec.revision,
        tensor_parallel=spec.tp,
        pipeline_parallel=spec.pp,
        data_parallel=spec.dp,
        expert_parallel=spec.ep,
        max_running=spec.max_running,
        max_queued=spec.max_queued,
        context_length=spec.context_length,
        deterministic=spec.deterministic,
        engine_plugin=spec.engine_plugin,
        standby=spec.standby,
        port=spec.port,
        engine_args=list(spec.engine_args),
        env=dict(spec.env),
        restart=RestartView(
            first_delay_seconds=restart.first_delay,
            max_delay_seconds=restart.max_delay,
            attempts=restart.attempts,
            interval_seconds=restart.interval,
            load_deadline_seconds=restart.load_deadline,
            canary_deadline_seconds=restart.canary_deadline,
        ),
        drain=DrainView(
            hand_over_seconds=drain.hand_over,
            deadline_seconds=drain.deadline,
            kill_grace_seconds=drain.kill_grace,
        ),
        health=HealthView(hang_seconds=spec.health.hang, warmup=spec.health.warmup, warmup_served=spec.warmup_served),
    )


def kv_store_spec(store: KvStore) -> KvStoreSpecView:
    return KvStoreSpecView(
        path=store.path, size_mib=store.size_mib, max_age_seconds=store.max_age, timeout_seconds=store.timeout
    )


def _format_memory(size: int) -> str:
    for name, unit in (("GiB", 2**30), ("GB", 10**9), ("MiB", 2**20)):
        if size % unit == 0:
            return f"{size // unit}{name}"
    return f"{size // 10**6}MB"
