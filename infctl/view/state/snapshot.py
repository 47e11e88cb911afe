"""The cluster's records at one etcd revision."""

from dataclasses import dataclass, field

from infctl.store.launch_forecast import LaunchTime
from infctl.store.records.cluster import (
    EndpointRecord,
    EventRecord,
    FaultNotice,
    Generation,
    GroupSpec,
    GroupStatus,
    KnownAnswer,
    LaunchPlan,
    LaunchRecord,
    ModelCommit,
    NodeLease,
    NodeSpec,
    NodeStatus,
    PoolSpec,
    RankPart,
    StreamRecord,
    Suspicion,
)
from infctl.store.records.controller import ControllerPause, Leader, PoolStatus, RolloutControl
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.records.models import ModelTask
from infctl.store.records.poison import LoadLimitRecord, PoisonRecord

_CONTROLLER_NAME = "@controller"  # the only name in `leaders` and `pauses`


@dataclass(slots=True)
class Snapshot:
    """Records by name as of `revision`. `unreadable` lists keys whose values could not be decoded."""

    revision: int = 0
    unreadable: tuple[str, ...] = ()
    streams_error: str = ""  # why `streams` could not be read
    node_leases: dict[str, NodeLease] = field(default_factory=dict)
    node_status: dict[str, NodeStatus] = field(default_factory=dict)
    node_specs: dict[str, NodeSpec] = field(default_factory=dict)
    model_tasks: dict[tuple[str, str], ModelTask] = field(default_factory=dict)
    leaders: dict[str, Leader] = field(default_factory=dict)
    pauses: dict[str, ControllerPause] = field(default_factory=dict)
    pools: dict[str, PoolSpec] = field(default_factory=dict)
    pool_revisions: dict[str, int] = field(default_factory=dict)  # mod revisions of `pools`
    pool_status: dict[str, PoolStatus] = field(default_factory=dict)
    rollouts: dict[str, RolloutControl] = field(default_factory=dict)
    rollout_revisions: dict[str, int] = field(default_factory=dict)
    launch_times: dict[str, LaunchTime] = field(default_factory=dict)
    commits: dict[tuple[str, str], ModelCommit] = field(default_factory=dict)
    answers: dict[str, KnownAnswer] = field(default_factory=dict)
    prefill_answers: dict[str, KnownAnswer] = field(default_factory=dict)
    groups: dict[str, GroupSpec] = field(default_factory=dict)
    spec_revisions: dict[str, int] = field(default_factory=dict)
    group_status: dict[str, GroupStatus] = field(default_factory=dict)
    generations: dict[str, Generation] = field(default_factory=dict)
    launches: dict[str, LaunchRecord] = field(default_factory=dict)
    plans: dict[str, LaunchPlan] = field(default_factory=dict)
    # multi-host launches only: by launch, then by host
    parts: dict[str, dict[str, RankPart]] = field(default_factory=dict)
    endpoints: dict[str, EndpointRecord] = field(default_factory=dict)
    faults: dict[tuple[str, str], FaultNotice] = field(default_factory=dict)
    suspicions: dict[tuple[str, str, str], Suspicion] = field(default_factory=dict)
    streams: dict[str, StreamRecord] = field(default_factory=dict)
    gateways: dict[str, GatewayRecord] = field(default_factory=dict)
    holds: dict[str, Hold] = field(default_factory=dict)
    intents: dict[str, Intent] = field(default_factory=dict)
    intent_status: dict[tuple[str, str], IntentStatus] = field(default_factory=dict)
    events: dict[str, EventRecord] = field(default_factory=dict)
    poison_requests: dict[str, PoisonRecord] = field(default_factory=dict)
    load_limits: dict[str, LoadLimitRecord] = field(default_factory=dict)

    @property
    def leader(self) -> Leader | None:
        return self.leaders.get(_CONTROLLER_NAME)

    @property
    def pause(self) -> ControllerPause | None:
        return self.pauses.get(_CONTROLLER_NAME)
