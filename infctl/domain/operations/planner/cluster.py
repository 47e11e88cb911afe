"""The input of a plan: one complete snapshot of the cluster. Everything in it comes from the store."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum

from infctl.domain.group.state import ALIVE, Phase
from infctl.domain.operations.planner.spec import Host, PoolSpec, PoolStatus, RolloutControl
from infctl.domain.routing.blame.poison import PoisonCounts


@dataclass(frozen=True, slots=True)
class Gpu:
    """Mirrors `GpuRecord`, with its cordon. `groups` have processes on it, even if their specs are gone."""

    index: int
    uuid: str = ""
    pci: str = ""
    state: str = "ok"
    held: bool = False
    check_due: bool = False
    groups: Sequence[str] = ()
    default_rank: int | None = None
    model: str = ""
    memory_total: int = 0
    occupied: str = ""
    cordoned: bool = False
    drained: bool = False


@dataclass(frozen=True, slots=True)
class Node:
    """`alive`: its daemon holds a lease. `drained`: a node drain is in force, finished or not."""

    name: str
    alive: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)
    gpus: Sequence[Gpu] = ()
    cordoned: bool = False
    drained: bool = False
    incarnation: str = ""  # changes when its daemon restarts


class DrainedBy(StrEnum):
    """Who asked for a group's drain, from the moment the intent is written until the hold is lifted."""

    NOBODY = ""
    CONTROLLER = "controller"
    NODE = "node"  # an operator drained one of its hosts or GPUs
    OPERATOR = "operator"  # an operator drained or restarts the group itself


@dataclass(frozen=True, slots=True)
class Load:
    """A launch's `LaunchLoad` over all gateways: counts are summed, the rest is averaged. None: not measured."""

    streams: int = 0
    tokens: int = 0
    waiting: int = 0
    attempts: int = 0
    failures: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    kv_usage: float | None = None
    ttft_ms: float | None = None
    itl_ms: float | None = None
    prefill_tokens_per_s: float | None = None
    unpaired: int = 0  # gateways on which it has passed the pair canary with no partner
    just_sent: int = 0
    served: int = 0
    probes: int = 0
    context_share: float = 0.0  # of its caches, which live conversations need; those that wait for room count too

    @property
    def uncached_tokens(self) -> int:
        return self.prompt_tokens - self.cached_tokens


@dataclass(frozen=True, slots=True)
class Group:
    """Any group with a spec. The controller changes only those with a `template_hash`."""

    name: str
    pool: str
    hosts: Sequence[Host]  # the owner first
    role: str = "unified"
    template_hash: str = ""
    default_gpus: int = 0  # how many GPUs it takes on each host without naming them
    port: int = 0
    settings: tuple[object, object, bool] = (None, None, False)  # `restart`, `drain` and `standby` of its spec
    ready: bool = False  # it has an endpoint in the state `ready`
    phase: str = "idle"  # "idle" also while it has no status of its own
    restarts: int = 0
    message: str = ""  # of its status
    drained_by: DrainedBy = DrainedBy.NOBODY
    operation: str = ""  # its drain or restart in progress: whose it is, and what it waits for
    stopped: bool = False  # its hold is `drained`
    fenced: bool = False  # its generation is fenced, or it has no launch to fence
    load: Load = Load()
    model: str = ""  # of its endpoint
    max_running: int = 1  # of its endpoint, which may be less than in its spec
    external_restarts: int = 0  # those of `restarts` that say nothing about its template or hosts
    has_external_end: bool = False  # the same for the restart that is due
    failed_starts: int = 0  # the latest ones in a row that ended with `start_error`
    start_error: str = ""
    is_answering: bool = False  # its endpoint has lost its lease, but a gateway still reaches its engine

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(host.node for host in self.hosts)

    @property
    def crashes(self) -> int:
        """The last one counts before its restart, since only until then does `message` say why it exited."""
        return self.restarts - self.external_restarts + self.has_just_crashed

    @property
    def has_just_crashed(self) -> bool:
        return self.phase == Phase.BACKOFF and not self.has_external_end

    @property
    def is_starting(self) -> bool:
        """Whether a launch is downloading, loading or warming up. Its daemon's deadlines bound that."""
        return not self.ready and self.phase in ALIVE and self.phase != Phase.READY


@dataclass(frozen=True, slots=True)
class ModelUse:
    """A model's requests: those that need its engines now, those that wait for one, and the time since the last."""

    running: int = 0
    waiting: int = 0
    idle_seconds: float = 0.0
    tokens_left: int = 0  # the most of any answer, apart from those that began while its pool gave way


@dataclass(frozen=True, slots=True)
class Weights:
    """The nodes that hold a template's weights, and those that cannot get them, each with the reason."""

    held_on: Set[str] = frozenset()
    obstacles: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Pool:
    """`queued`: the requests for its model that wait in gateways; None if no gateway reports."""

    spec: PoolSpec
    template_hash: str
    control: RolloutControl = RolloutControl()
    status: PoolStatus | None = None
    queued: int | None = None
    refused_per_s: float = 0.0
    poison: PoisonCounts = field(default_factory=PoisonCounts)
    is_probed: bool = False  # a gateway runs that gathers evidence during a rollout
    open_pulls: Mapping[str, str] = field(default_factory=dict)  # why a node lacks the spec's images or weights
    is_pulling: bool = False
    pulled_on: Set[str] | None = None  # the nodes that have them; None: the spec needs none
    use: ModelUse | None = None  # None: not every gateway reports it, or there is none


@dataclass(frozen=True, slots=True)
class Cluster:
    """Groups of a pool that is neither in `pools` nor in `unreadable_pools` belong to a deleted pool.

    `reserved_names` are not given to new groups: those of unreadable specs, and of removed groups that are still
    stopping.
    """

    nodes: Sequence[Node] = ()
    groups: Sequence[Group] = ()
    pools: Sequence[Pool] = ()
    unreadable_pools: Set[str] = frozenset()
    reserved_names: Set[str] = frozenset()
    weights: Mapping[tuple[str, str, str], Weights] = field(default_factory=dict)  # by pool, template hash and role
