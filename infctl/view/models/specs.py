"""Pool, group and policy specs as documents: the format of `infctl apply`, with all defaults filled in.

A field is declared in its record. The views, their schemas and the conversions in both directions follow from that, so
this file names only the fields that differ between a record and its document.
"""

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast, get_type_hints

import msgspec
from msgspec import UNSET, UnsetType

from infctl.domain.operations.planner.spec import Autoscale, Placement, RolloutPolicy
from infctl.domain.routing.cache.turns import CACHE_WAIT_SECONDS
from infctl.store.records.cluster import Drain, GroupSpec, Health, Host, PoolSpec, Restart, RoleSpec
from infctl.store.records.gpus import DrillPolicy, GpuResetPolicy, Policy, XidRule
from infctl.store.records.kv_store import KvStore
from infctl.store.records.slo import ObjectiveRecord, SloPolicy
from infctl.view.models.base import View

# the fields that a document has under another path than their name; None: under no key of its `spec`
_PATHS: dict[type, dict[str, str | None]] = {
    PoolSpec: {
        **dict.fromkeys(("v", "name", "roles", "restarted_at", "change_note")),
        "launch_wait": "launch_wait_seconds",
        "cache_wait": "cache_wait_seconds",
        "disruptions": "budgets.disruptions",
        "recovery_tokens": "budgets.recovery_tokens",
        "canary_prompt": "canary.prompt",
        "canary_tokens": "canary.tokens",
        "canary_answer": "canary.answer",
        "canary_revision": "canary.revision",
    },
    KvStore: {"max_age": "max_age_seconds", "timeout": "timeout_seconds"},
    Placement: {"selector": "node_selector", "hosts": "hosts_per_group"},
    Autoscale: {
        "min": "min_replicas",
        "max": "max_replicas",
        "up_after": "scale_up_seconds",
        "down_after": "scale_down_seconds",
        "min_stay": "min_stay_seconds",
    },
    RolloutPolicy: {"min_healthy": "min_healthy_seconds", "progress_deadline": "progress_deadline_seconds"},
    GroupSpec: {
        **dict.fromkeys(("v", "name", "created_at", "template_hash")),
        "tp": "tensor_parallel",
        "pp": "pipeline_parallel",
        "dp": "data_parallel",
        "ep": "expert_parallel",
        "warmup_served": "health.warmup_served",
    },
    Restart: {
        "first_delay": "first_delay_seconds",
        "max_delay": "max_delay_seconds",
        "interval": "interval_seconds",
        "load_deadline": "load_deadline_seconds",
        "canary_deadline": "canary_deadline_seconds",
    },
    Drain: {"hand_over": "hand_over_seconds", "deadline": "deadline_seconds", "kill_grace": "kill_grace_seconds"},
    Health: {"hang": "hang_seconds"},
    Policy: {"v": None},
    ObjectiveRecord: {"window": "window_seconds", "within": "within_seconds"},
}


class SpecField(NamedTuple):
    """A record's field, and the `key` that holds it in a document: below `section`, unless that is empty."""

    name: str
    type: Any
    section: str
    key: str


@cache
def spec_fields(record_type: type) -> tuple[SpecField, ...]:
    """Return the record's fields that documents have, in the record's order."""
    fields = []
    for name, field_type in get_type_hints(record_type).items():
        if path := _PATHS.get(record_type, {}).get(name, name):
            section, _, key = path.rpartition(".")
            fields.append(SpecField(name, field_type, section, key))
    return tuple(fields)


class _SpecView(View, frozen=True):
    if TYPE_CHECKING:  # the type checker cannot see the keys that `_derived_from` adds

        def __getattr__(self, key: str) -> Any: ...


_VIEW_TYPES: dict[type, type[_SpecView]] = {}  # by record type


def _derived_from[V: _SpecView](record_type: type, section: str = "") -> Callable[[type[V]], type[V]]:
    """Add the record's fields to a view, after those that it declares to give them another type, default or order."""

    def add_fields(declared: type[V]) -> type[V]:
        fields = [
            (field.key, _VIEW_TYPES.get(field.type, field.type))
            for field in spec_fields(record_type)
            if field.section == section and field.key not in declared.__struct_fields__
        ]
        namespace = {"__doc__": declared.__doc__, "__module__": __name__}
        struct = msgspec.defstruct(declared.__name__, fields, bases=(declared,), kw_only=True, namespace=namespace)
        view_type = cast("type[V]", struct)
        if not section:
            _VIEW_TYPES[record_type] = view_type
        return view_type

    return add_fields


def _to_view[V: _SpecView](view_type: type[V], record: Any, section: str = "", /, **values: Any) -> V:
    """Build a view from `values` and the record's other fields."""
    for field in spec_fields(record.__class__):
        if field.section == section and field.key not in values:
            value = getattr(record, field.name)
            nested_type = _VIEW_TYPES.get(field.type)
            values[field.key] = _to_view(nested_type, value) if nested_type else value
    return view_type(**values)


@_derived_from(PoolSpec, "canary")
class CanaryView(_SpecView, frozen=True, kw_only=True):
    """The test request whose output every launch must reproduce. `answer` is the expected output, if set."""


@_derived_from(PoolSpec, "budgets")
class BudgetsView(_SpecView, frozen=True, kw_only=True):
    """Limits on groups in planned downtime and on tokens being replayed after faults (0: no configured limit)."""


@_derived_from(KvStore)
class KvStoreSpecView(_SpecView, frozen=True, kw_only=True):
    """The folder in which the pool's groups share KV, its limits, and how long a read may take."""


@_derived_from(Restart)
class RestartView(_SpecView, frozen=True, kw_only=True):
    """Restart backoff, restart limit and start-up timeouts."""


@_derived_from(Drain)
class DrainView(_SpecView, frozen=True, kw_only=True):
    """Times from the start of a drain. SIGTERM is sent `killGraceSeconds` before the deadline, SIGKILL at it."""


@_derived_from(GroupSpec, "health")
class HealthView(_SpecView, frozen=True, kw_only=True):
    """How long a launch may stall before it is terminated, and whether new launches are warmed up."""

    hang_seconds: float
    warmup: bool
    warmup_served: bool = False


_VIEW_TYPES[Health] = HealthView


@_derived_from(Host)
class HostView(_SpecView, frozen=True, kw_only=True):
    """One host of a group. `gpus` is empty if the spec does not name them."""


@_derived_from(GroupSpec)
class GroupSpecView(_SpecView, frozen=True, kw_only=True):
    """One worker group as it was applied. `node` is the owner: the first of `hosts`."""

    pool: str
    node: str
    hosts: list[HostView]
    role: str
    engine: str
    python: str
    image: str | UnsetType = UNSET
    mounts: list[str] | UnsetType = UNSET


TemplateView: Any = msgspec.defstruct(
    "TemplateView",
    [
        (field.name, field.type, field.default)
        for field in msgspec.structs.fields(GroupSpecView)
        if field.name not in ("pool", "node", "hosts", "role")
    ],
    bases=(View,),
    kw_only=True,
    namespace={"__doc__": "The spec of each replica: that of a group, without its pool, hosts and role."},
)


@_derived_from(Placement)
class PlacementView(_SpecView, frozen=True, kw_only=True):
    """Where the controller may put groups. `gpus` restricts the choice on every node; `maxPerNode` 0 means 64."""

    node_selector: dict[str, str]
    hosts_per_group: int
    spread_by: str | None
    use_gpus: bool
    gpus: list[str]
    max_per_node: int
    gpu_model: str | UnsetType = UNSET
    min_gpu_memory: str | UnsetType = UNSET


@_derived_from(Autoscale)
class AutoscaleView(_SpecView, frozen=True, kw_only=True):
    """Groups are added above `queue` waiting requests per group, or above the share `kvUsage` of KV memory in use."""

    min_replicas: int
    max_replicas: int
    min_stay_seconds: float | UnsetType = UNSET


@_derived_from(RolloutPolicy)
class RolloutPolicyView(_SpecView, frozen=True, kw_only=True):
    """How a changed template replaces the old groups. Counts are groups of each role."""


@_derived_from(RoleSpec)
class RoleSpecView(_SpecView, frozen=True, kw_only=True):
    """The groups of one role that the controller keeps running."""

    replicas: int
    spares: int
    template: TemplateView
    placement: PlacementView
    autoscale: AutoscaleView | UnsetType = UNSET


@_derived_from(PoolSpec)
class PoolSpecView(_SpecView, frozen=True, kw_only=True):
    """`model` is the name that clients request. The keys from `replicas` on are present only with a template."""

    model: str
    aliases: tuple[str, ...] = ()
    min_ready: int
    routing: str
    seed_requests: bool = False
    launch_wait_seconds: float = 0.0
    cache_wait_seconds: float = CACHE_WAIT_SECONDS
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


@_derived_from(XidRule)
class XidRuleView(_SpecView, frozen=True, kw_only=True):
    """Overrides the catalogue's class for an Xid (an SXid if `switch` is true)."""

    number: int
    switch: bool
    fault_class: str = msgspec.field(name="class")


@_derived_from(GpuResetPolicy)
class GpuResetView(_SpecView, frozen=True, kw_only=True):
    """Whether daemons may reset GPUs automatically, and how often per GPU and day."""


class TimedObjectiveView(View, frozen=True, kw_only=True):
    """`target` is the share that must recover within `withinSeconds`."""

    within_seconds: float
    target: float
    window_seconds: float


class PlainObjectiveView(View, frozen=True, kw_only=True):
    """`target` is the share that must be good."""

    target: float
    window_seconds: float


@_derived_from(SloPolicy)
class SloPolicyView(_SpecView, frozen=True, kw_only=True):
    """Objectives for the impact of faults on clients; `infctl slo` reports on them."""

    service_rto: TimedObjectiveView
    request_rto: TimedObjectiveView
    token_rpo: PlainObjectiveView
    recovery_goodput: PlainObjectiveView


@_derived_from(DrillPolicy)
class DrillsView(_SpecView, frozen=True, kw_only=True):
    """Whether node daemons inject the faults that `infctl drill` requests."""


@_derived_from(Policy)
class PolicySpecView(_SpecView, frozen=True, kw_only=True):
    """Cluster-wide policy for GPU faults, service level objectives and drills."""

    xids: list[XidRuleView]


def policy_spec(policy: Policy) -> PolicySpecView:
    slo = _to_view(
        SloPolicyView,
        policy.slo,
        service_rto=_timed_objective(policy.slo.service_rto),
        request_rto=_timed_objective(policy.slo.request_rto),
        token_rpo=_plain_objective(policy.slo.token_rpo),
        recovery_goodput=_plain_objective(policy.slo.recovery_goodput),
    )
    return _to_view(PolicySpecView, policy, xids=[_to_view(XidRuleView, rule) for rule in policy.xids], slo=slo)


def _timed_objective(record: ObjectiveRecord) -> TimedObjectiveView:
    return TimedObjectiveView(within_seconds=record.within or 0.0, target=record.target, window_seconds=record.window)


def _plain_objective(record: ObjectiveRecord) -> PlainObjectiveView:
    return PlainObjectiveView(target=record.target, window_seconds=record.window)


def pool_spec(pool: PoolSpec) -> PoolSpecView:
    roles = {name: role_spec(role) for name, role in pool.roles.items()}
    return _to_view(
        PoolSpecView,
        pool,
        aliases=tuple(pool.aliases),
        kv_store=kv_store_spec(pool.kv_store) if pool.kv_store else UNSET,
        budgets=_to_view(BudgetsView, pool, "budgets"),
        canary=_to_view(CanaryView, pool, "canary"),
        **(msgspec.structs.asdict(roles["unified"]) if "unified" in roles else {}),
        prefill=roles.get("prefill", UNSET),
        decode=roles.get("decode", UNSET),
        rollout=_to_view(RolloutPolicyView, pool.rollout) if roles else UNSET,
    )


def role_spec(role: RoleSpec) -> RoleSpecView:
    group = group_spec(role.template)
    template = TemplateView(**{name: getattr(group, name) for name in TemplateView.__struct_fields__})
    min_gpu_memory = role.placement.min_gpu_memory
    placement = _to_view(
        PlacementView,
        role.placement,
        spread_by=role.placement.spread_by or None,
        gpu_model=role.placement.gpu_model or UNSET,
        min_gpu_memory=_format_memory(min_gpu_memory) if min_gpu_memory else UNSET,
    )
    autoscale: AutoscaleView | UnsetType = UNSET
    if role.autoscale:
        min_stay = UNSET if role.autoscale.min_stay is None else role.autoscale.min_stay
        autoscale = _to_view(AutoscaleView, role.autoscale, min_stay_seconds=min_stay)
    return _to_view(RoleSpecView, role, template=template, placement=placement, autoscale=autoscale)


def group_spec(spec: GroupSpec) -> GroupSpecView:
    return _to_view(
        GroupSpecView,
        spec,
        hosts=[_to_view(HostView, host) for host in spec.placement],
        python=(spec.image or spec).python or "",
        image=spec.image.name if spec.image else UNSET,
        mounts=spec.image.mounts if spec.image else UNSET,
        health=_to_view(HealthView, spec, "health", hang_seconds=spec.health.hang, warmup=spec.health.warmup),
    )


def kv_store_spec(store: KvStore) -> KvStoreSpecView:
    return _to_view(KvStoreSpecView, store)


def _format_memory(size: int) -> str:
    for name, unit in (("GiB", 2**30), ("GB", 10**9), ("MiB", 2**20)):
        if size % unit == 0:
            return f"{size // unit}{name}"
    return f"{size // 10**6}MB"
