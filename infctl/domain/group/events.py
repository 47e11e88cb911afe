"""Events and effects of the group state machine. Recordings store these class names."""

from dataclasses import dataclass

from infctl.domain.causes import Cause


@dataclass(frozen=True, slots=True)
class SpecApplied:
    """The group's spec changed; `digest` identifies this version."""

    digest: str


@dataclass(frozen=True, slots=True)
class SpecDeleted:
    reason: str = "deleted"


@dataclass(frozen=True, slots=True)
class GroupHeld:
    """Start no new launch until a spec is applied again; the current one keeps serving."""

    reason: str = "drained"


@dataclass(frozen=True, slots=True)
class LaunchDrained:
    """The drain is complete or timed out: stop the launch within `grace` seconds (0: kill).

    No new launch starts until a spec is applied again.
    """

    launch: str
    reason: str
    grace: float


@dataclass(frozen=True, slots=True)
class LaunchFound:
    """At start-up the daemon found a launch from its previous run that cannot be adopted."""

    launch: str
    generation: int
    reason: str = Cause.DAEMON_RESTARTED
    evidence: str = "left over from a previous run of the daemon"
    has_served: bool = False
    was_killed: bool = False  # from outside


@dataclass(frozen=True, slots=True)
class LaunchAdopted:
    """At start-up the daemon found a launch from its previous run with all serving processes alive.

    `checked`: its canary had passed. `lease`: the node lease under which its generation was claimed. `digest`
    identifies its spec.
    """

    launch: str
    generation: int
    checked: bool
    lease: int
    digest: str = ""


@dataclass(frozen=True, slots=True)
class LaunchClaimed:
    """The store holds the new launch and the generation that registers it. `has_served`: its spec has, earlier."""

    launch: str
    generation: int
    has_served: bool = False


@dataclass(frozen=True, slots=True)
class GenerationClaimed:
    """The store holds a new generation of the launch that runs (R7)."""

    launch: str
    generation: int


@dataclass(frozen=True, slots=True)
class GenerationRaised:
    """An operator raised the running launch's generation: it gets no new requests until it registers again."""

    launch: str
    generation: int


@dataclass(frozen=True, slots=True)
class ClaimRefused:
    """The store definitely registers another launch, or holds a fault notice for this one.

    Other failed comparisons are `GenerationClaimed` if the stored generation is higher, or `StoreFailed` if our own
    lease was missing (R5).
    """

    launch: str
    why: str


@dataclass(frozen=True, slots=True)
class ClaimDeferred:
    """A prerequisite of the launch is missing; the store was not contacted."""

    why: str


@dataclass(frozen=True, slots=True)
class StoreFailed:
    """The store gave no definite result for the effect named `what`. Never a reason to kill."""

    what: str
    launch: str


@dataclass(frozen=True, slots=True)
class Spawned:
    launch: str
    pid: int


@dataclass(frozen=True, slots=True)
class SpawnFailed:
    launch: str
    why: str
    cause: Cause = Cause.SPAWN_FAILED


@dataclass(frozen=True, slots=True)
class EngineLoaded:
    """The engine responds and all `ranks` have loaded."""

    launch: str
    ranks: int


@dataclass(frozen=True, slots=True)
class CanaryPassed:
    launch: str


@dataclass(frozen=True, slots=True)
class CanaryFailed:
    """A launch's first canary answer was wrong, or a later wrong answer was confirmed."""

    launch: str
    why: str


@dataclass(frozen=True, slots=True)
class EndpointPublished:
    """`state` is what the store holds now."""

    launch: str
    generation: int
    state: str = "ready"


@dataclass(frozen=True, slots=True)
class EndpointChanged:
    """The launch has proved more capabilities than its endpoint lists."""

    launch: str


@dataclass(frozen=True, slots=True)
class PoisonFound:
    """A request crashed these launches, so their ends say nothing about their groups."""

    launches: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ProcessExited:
    """A pidfd became readable. `title` is the process title, `status` its exit status if known."""

    launch: str
    pid: int
    title: str
    status: str = ""
    cause: Cause = Cause.CRASH
    was_killed: bool = False  # from outside


@dataclass(frozen=True, slots=True)
class LaunchGone:
    """Every process of the launch has been reaped or is known dead."""

    launch: str


@dataclass(frozen=True, slots=True)
class FaultWritten:
    """One transaction removed the endpoint and wrote the notice."""

    launch: str


@dataclass(frozen=True, slots=True)
class FaultSeen:
    """A member daemon or an operator wrote a fault notice for this launch."""

    launch: str
    reason: str
    was_killed: bool = False  # from outside


@dataclass(frozen=True, slots=True)
class HangConfirmed:
    """The engine is hung: there is proof, or its hang deadline has passed (R6)."""

    launch: str
    evidence: str


@dataclass(frozen=True, slots=True)
class HealthDoubted:
    """A health check of a serving launch fails: new requests avoid it, and nothing is killed (R6)."""

    launch: str
    reason: str
    why: str


@dataclass(frozen=True, slots=True)
class HealthTrusted:
    """All health checks pass again."""

    launch: str


@dataclass(frozen=True, slots=True)
class DeviceDoubted:
    """A GPU of the launch may be faulty: route no new requests until it is cleared."""

    launch: str
    why: str
    fault_id: str = ""


@dataclass(frozen=True, slots=True)
class DeviceTrusted:
    """None of its GPUs is suspect any more."""

    launch: str


@dataclass(frozen=True, slots=True)
class DeviceFailed:
    """A GPU fault ends the launch within `grace` seconds (0: kill). `fault_id` is the finding's id."""

    launch: str
    cause: Cause
    evidence: str
    grace: float = 0.0
    fault_id: str = ""


@dataclass(frozen=True, slots=True)
class LeaseEnded:
    """The store confirmed that the owner's lease is gone."""


@dataclass(frozen=True, slots=True)
class LeaseHeld:
    """The owner holds a lease (again)."""

    lease: int


@dataclass(frozen=True, slots=True)
class TimerFired:
    name: str
    launch: str


GroupEvent = (
    SpecApplied
    | SpecDeleted
    | GroupHeld
    | LaunchDrained
    | LaunchFound
    | LaunchAdopted
    | LaunchClaimed
    | GenerationClaimed
    | GenerationRaised
    | ClaimRefused
    | ClaimDeferred
    | StoreFailed
    | Spawned
    | SpawnFailed
    | EngineLoaded
    | CanaryPassed
    | CanaryFailed
    | EndpointPublished
    | EndpointChanged
    | PoisonFound
    | ProcessExited
    | LaunchGone
    | FaultWritten
    | FaultSeen
    | HangConfirmed
    | HealthDoubted
    | HealthTrusted
    | DeviceDoubted
    | DeviceTrusted
    | DeviceFailed
    | LeaseEnded
    | LeaseHeld
    | TimerFired
)


@dataclass(frozen=True, slots=True)
class ClaimLaunch:
    """Claim a new launch id and a generation higher than `above` by compare-and-swap."""

    above: int


@dataclass(frozen=True, slots=True)
class ClaimGeneration:
    """Register the running launch again; the store must still name it and have no fault notice (R7)."""

    launch: str
    above: int


@dataclass(frozen=True, slots=True)
class SpawnLaunch:
    launch: str


@dataclass(frozen=True, slots=True)
class AwaitLoad:
    """Report when the engine responds and all ranks exist."""

    launch: str


@dataclass(frozen=True, slots=True)
class RunCanary:
    launch: str


@dataclass(frozen=True, slots=True)
class PublishEndpoint:
    """Compare generation, launch, own lease and the absence of a fault; then write the endpoint in this state."""

    launch: str
    generation: int
    state: str = "ready"


@dataclass(frozen=True, slots=True)
class WriteFault:
    """One transaction: compare the launch, delete the endpoint, write the notice. `fault_id`: "" for a new one."""

    launch: str
    reason: str
    evidence: str
    fault_id: str = ""


@dataclass(frozen=True, slots=True)
class KillLaunch:
    """SIGKILL every process of the launch immediately (R4)."""

    launch: str
    reason: str


@dataclass(frozen=True, slots=True)
class StopLaunch:
    """A planned end: withdraw, SIGTERM to the main process only, SIGKILL at the deadline."""

    launch: str
    deadline: float


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Fire `TimerFired(name, launch)` after `delay` seconds; a timer of the same name is replaced."""

    name: str
    launch: str
    delay: float


@dataclass(frozen=True, slots=True)
class Announce:
    """Write a cluster event; `kind` is stable. An empty `fault_id` means that of the launch's notice, if any."""

    kind: str
    launch: str
    message: str
    fault_id: str = ""


GroupEffect = (
    ClaimLaunch
    | ClaimGeneration
    | SpawnLaunch
    | AwaitLoad
    | RunCanary
    | PublishEndpoint
    | WriteFault
    | KillLaunch
    | StopLaunch
    | SetTimer
    | Announce
)
