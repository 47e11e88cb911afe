"""Events and effects of the member state machine. Recordings store these class names.

A "part" is one host's processes of a multi-host launch. The group state machine runs the part of node-rank 0.
"""

from dataclasses import dataclass

from infctl.domain.causes import Cause


@dataclass(frozen=True, slots=True)
class PlanSeen:
    """The owner planned a launch that includes this host. `load` and `leave` are timeouts in seconds."""

    launch: str
    load: float = 900.0
    leave: float = 35.0


@dataclass(frozen=True, slots=True)
class LaunchClosed:
    """The launch has ended or left the store; any remaining processes are leftovers."""

    launch: str
    why: str


@dataclass(frozen=True, slots=True)
class FaultSeen:
    """A fault notice was written for the launch."""

    launch: str
    reason: str


@dataclass(frozen=True, slots=True)
class OwnerAway:
    """The owner's rank key is missing: `lost` if its lease ended or it left, otherwise not written yet."""

    launch: str
    lost: bool = True


@dataclass(frozen=True, slots=True)
class OwnerBack:
    launch: str


@dataclass(frozen=True, slots=True)
class LeaderProbed:
    """Whether the engine at node-rank 0 responded at all, and `why` not."""

    launch: str
    reached: bool
    why: str = ""


@dataclass(frozen=True, slots=True)
class PartSpawned:
    launch: str
    pid: int


@dataclass(frozen=True, slots=True)
class PartRefused:
    """The part failed to start or must stop. `fault_id` identifies the root cause, if known."""

    launch: str
    why: str
    cause: Cause = Cause.SPAWN_FAILED
    fault_id: str = ""


@dataclass(frozen=True, slots=True)
class PartLoaded:
    launch: str
    ranks: int


@dataclass(frozen=True, slots=True)
class ProcessExited:
    """As in `events`."""

    launch: str
    pid: int
    title: str
    status: str = ""
    cause: Cause = Cause.CRASH


@dataclass(frozen=True, slots=True)
class PartGone:
    """All of its processes have exited."""

    launch: str


@dataclass(frozen=True, slots=True)
class PartFound:
    """At start-up the daemon found a part from its previous run that cannot be adopted."""

    launch: str
    reason: str
    evidence: str


@dataclass(frozen=True, slots=True)
class PartAdopted:
    """At start-up the daemon found a part from its previous run with all serving processes alive."""

    launch: str
    loaded: bool
    load: float = 900.0
    leave: float = 35.0


@dataclass(frozen=True, slots=True)
class FaultWritten:
    """The notice exists, or is not needed because another launch is registered."""

    launch: str


@dataclass(frozen=True, slots=True)
class StoreFailed:
    """The store gave no definite result for the notice. Never a reason to kill."""

    launch: str


@dataclass(frozen=True, slots=True)
class TimerFired:
    name: str
    launch: str


MemberEvent = (
    PlanSeen
    | LaunchClosed
    | FaultSeen
    | OwnerAway
    | OwnerBack
    | LeaderProbed
    | PartSpawned
    | PartRefused
    | PartLoaded
    | ProcessExited
    | PartGone
    | PartFound
    | PartAdopted
    | FaultWritten
    | StoreFailed
    | TimerFired
)


@dataclass(frozen=True, slots=True)
class SpawnPart:
    launch: str


@dataclass(frozen=True, slots=True)
class AwaitPart:
    """Report when the local ranks have loaded."""

    launch: str


@dataclass(frozen=True, slots=True)
class SayPart:
    """Publish `state` in our rank key, under whichever lease we hold; "" deletes the key."""

    launch: str
    state: str


@dataclass(frozen=True, slots=True)
class KillPart:
    """SIGKILL all of its processes immediately (R4)."""

    launch: str
    reason: str


@dataclass(frozen=True, slots=True)
class WriteFault:
    """One transaction: compare the launch, delete the endpoint, write the notice."""

    launch: str
    reason: str
    evidence: str
    fault_id: str = ""


@dataclass(frozen=True, slots=True)
class ProbeLeader:
    """Probe the engine at node-rank 0."""

    launch: str


@dataclass(frozen=True, slots=True)
class SetTimer:
    """`TimerFired(name, launch)` after `delay` seconds; a timer of the same name is replaced."""

    name: str
    launch: str
    delay: float


@dataclass(frozen=True, slots=True)
class Announce:
    """Write a cluster event."""

    kind: str
    launch: str
    message: str


MemberEffect = SpawnPart | AwaitPart | SayPart | KillPart | WriteFault | ProbeLeader | SetTimer | Announce
