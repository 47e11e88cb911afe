"""What a pool asks for and what the controller reports about it.

A type that has a namesake in `infctl.store` holds the fields of that record that plans use, and
`msgspec.convert(..., from_attributes=True)` translates in both directions. The other dataclasses are stored as they
are, so their fields keep their names.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol, runtime_checkable

from infctl.domain.engine.hub import repo_of


@runtime_checkable
class Template(Protocol):
    """The parts of a group's spec that plans depend on."""

    @property
    def ranks(self) -> int: ...
    @property
    def port(self) -> int: ...
    @property
    def max_running(self) -> int: ...
    @property
    def restart(self) -> object: ...
    @property
    def drain(self) -> object: ...
    @property
    def standby(self) -> bool: ...
    @property
    def image(self) -> object: ...
    @property
    def model_path(self) -> str: ...


def needs_pull(template: Template) -> bool:
    return bool(template.image or repo_of(template.model_path))


@dataclass(frozen=True, slots=True)
class Placement:
    """Where groups may run: on nodes that have all labels of `selector`, spread over the values of `spread_by`.

    Each group takes `hosts` nodes and, with `use_gpus`, one free GPU per rank. `gpus` (indexes or UUIDs) restricts the
    choice on every node. `max_per_node` limits the role's groups on a node; 0: the default.
    """

    selector: dict[str, str] = field(default_factory=dict)
    hosts: int = 1
    spread_by: str = ""
    use_gpus: bool = True
    gpus: list[str] = field(default_factory=list)
    max_per_node: int = 0
    gpu_model: str = ""  # whole words of the name that NVML reports
    min_gpu_memory: int = 0  # bytes


@dataclass(frozen=True, slots=True)
class Autoscale:
    """Add groups above `queue` waiting requests per group, or above the share `kv_usage` of KV memory in use.

    Pressure must last `up_after` seconds, and its absence `down_after` seconds for each group that is removed.
    With a `min` of 0, a woken pool keeps its GPUs for `min_stay` seconds; None: by the time that it takes to load.
    """

    min: int
    max: int
    queue: float = 1.0
    kv_usage: float = 0.8
    up_after: float = 15.0
    down_after: float = 300.0
    min_stay: float | None = None


SPREAD_AFTER = 300.0  # in maintenance the next host's drain comes sooner, and a new replica's cache has filled by then
SLEEPING_LAUNCH_WAIT = 3600.0  # another pool's load and stay and then its own load, at 10 to 20 minutes each


def may_sleep(roles: Iterable[Autoscale | None]) -> bool:
    """Check whether a pool whose roles have these settings scales to zero."""
    return {autoscale is not None and autoscale.min == 0 for autoscale in roles} == {True}


class SleepState(StrEnum):
    AWAKE = "awake"
    YIELDING = "yielding"  # its requests finish and new ones wait, so that another pool can have its GPUs
    ASLEEP = "asleep"
    WAITING = "waiting"  # for GPUs or weights
    NO_ROOM = "no-room"  # it is wanted, but would not fit if every other pool slept
    WAKING = "waking"


@dataclass(frozen=True, slots=True)
class Sleep:
    """Where a pool that scales to zero stands. It is stored as it is.

    Waiting pools wake in the order of their `turn`, in `delay` seconds or more. The nodes `pull_on` fetch its files.
    `failed_starts` counts those of its earlier turns since it last served. The last ended with `start_error`.
    """

    state: str = SleepState.AWAKE
    message: str = ""
    turn: int = 0
    delay: float = 0.0
    pull_on: tuple[str, ...] = ()
    failed_starts: int = 0
    start_error: str = ""

    @property
    def wants_groups(self) -> bool:
        return self.state in (SleepState.AWAKE, SleepState.YIELDING, SleepState.WAKING)

    @property
    def is_kept_waiting(self) -> bool:
        return self.state in (SleepState.WAITING, SleepState.NO_ROOM)


@dataclass(frozen=True, slots=True)
class RoleSpec:
    replicas: int
    template: Template
    spares: int = 0
    placement: Placement = field(default_factory=Placement)
    autoscale: Autoscale | None = None


@dataclass(frozen=True, slots=True)
class RolloutPolicy:
    """How a changed template replaces the old groups. Counts are groups of each role."""

    max_surge: int = 1
    max_unavailable: int = 1
    canary: int = 0
    auto_promote: bool = True
    auto_revert: bool = True
    min_healthy: float = 10.0
    progress_deadline: float = 1200.0


@dataclass(frozen=True, slots=True)
class PoolSpec:
    name: str
    min_ready: int = 1
    disruptions: int = 1
    roles: Mapping[str, RoleSpec] = field(default_factory=dict)
    rollout: RolloutPolicy = RolloutPolicy()
    restarted_at: str = ""


@dataclass(frozen=True, slots=True)
class RolloutControl:
    paused: bool = False
    promoted: str = ""
    retries: int = 0


class State(StrEnum):
    """Of a pool or a revision. Only revisions are `superseded`."""

    COMPLETE = "complete"
    PROGRESSING = "progressing"
    AWAITING_PROMOTION = "awaiting-promotion"
    PAUSED = "paused"
    REVERTING = "reverting"
    REVERTED = "reverted"
    FAILED = "failed"
    SUPERSEDED = "superseded"


@dataclass(frozen=True, slots=True)
class Host:
    node: str
    gpus: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Move:
    """One step in making room: a group starts on `target`, and then the one on `source` stops. Either may be empty.

    The role may be `unavailable` groups short afterwards. `awaits_drain_of` names the group on `source` if only an
    operator may stop it. It is stored as it is.
    """

    pool: str
    role: str
    source: tuple[Host, ...] = ()
    target: tuple[Host, ...] = ()
    unavailable: int = 0
    awaits_drain_of: str = ""


@dataclass(frozen=True, slots=True)
class HostFailure:
    """A group of this template has failed on `nodes`, `count` times so far. It is stored as it is.

    `group` is "" once that group is gone. `while_serving`: it had started, but served badly.
    """

    nodes: tuple[str, ...]
    template_hash: str
    group: str
    why: str
    count: int = 1
    while_serving: bool = False
    backing_off: bool = True


@dataclass(frozen=True, slots=True)
class RoleStatus:
    desired: int = 0
    groups: int = 0
    ready: int = 0
    updated: int = 0
    spares: Sequence[str] = ()
    unplaced: int = 0
    why_unplaced: Mapping[str, str] = field(default_factory=dict)
    moves: Sequence[Move] = ()
    load_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class PoolRevision:
    number: int
    template_hash: str
    roles: Mapping[str, RoleSpec]
    restarted_at: str = ""
    state: str = ""
    message: str = ""
    at: str = ""


@dataclass(frozen=True, slots=True)
class PoolStatus:
    pool: str
    state: str
    message: str = ""
    hint: str = ""
    target: str = ""
    stable: str = ""
    promoted: bool = False
    retries: int = 0
    roles: Mapping[str, RoleStatus] = field(default_factory=dict)
    history: Sequence[PoolRevision] = ()
    on_trial: bool = False
    evidence: str = ""
    previous: str = ""
    host_failures: Sequence[HostFailure] = ()
    retry_after: float = 0.0
    failed_to_start: bool = False
    sleep: Sleep = Sleep()
