"""Pool, group and policy specs as documents: the format of `infctl apply`, with all defaults filled in."""

from __future__ import annotations

import msgspec

from infctl.store.gpu_records import Policy
from infctl.store.records import GroupSpec, PoolSpec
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


class PoolSpecView(View, frozen=True, kw_only=True):
    """`model` is the name that clients request."""

    model: str
    aliases: tuple[str, ...] = ()
    min_ready: int
    routing: str
    seed_requests: bool = False
    budgets: BudgetsView
    canary: CanaryView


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
    port: int
    engine_args: list[str]
    env: dict[str, str]
    restart: RestartView
    drain: DrainView
    health: HealthView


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
    return PoolSpecView(
        model=pool.model,
        aliases=tuple(pool.aliases),
        min_ready=pool.min_ready,
        routing=pool.routing,
        seed_requests=pool.seed_requests,
        budgets=BudgetsView(disruptions=pool.disruptions, recovery_tokens=pool.recovery_tokens),
        canary=CanaryView(
            prompt=pool.canary_prompt,
            tokens=pool.canary_tokens,
            answer=list(pool.canary_answer),
            revision=pool.canary_revision,
        ),
    )


def group_spec(spec: GroupSpec) -> GroupSpecView:
    restart, drain = spec.restart, spec.drain
    return GroupSpecView(
        pool=spec.pool,
        node=spec.node,
        hosts=[HostView(node=h.node, gpus=list(h.gpus)) for h in spec.placement],
        role=spec.role,
        engine=spec.engine,
        python=spec.python,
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
        health=HealthView(hang_seconds=spec.health.hang, warmup=spec.health.warmup),
    )
