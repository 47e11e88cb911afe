"""Events and effects of the drain state machine. Recordings store these class names."""

from dataclasses import dataclass

from infctl.domain.operations.disruption import Rule


@dataclass(frozen=True, slots=True)
class GatewayLoad:
    """A live gateway's routing table revision and its load on the launch.

    `oldest_at` uses the clock of `now`; 0 without streams.
    """

    gateway: str
    revision: int
    streams: int = 0
    tokens: int = 0
    oldest_at: float = 0.0
    move_seconds: float = 0.0  # the prefill that other groups would need for these streams
    conversations: int = 0  # it still sends their steps, until they have been moved

    @property
    def uses_launch(self) -> bool:
        return bool(self.streams or self.conversations)


@dataclass(frozen=True, slots=True)
class Began:
    """`launch` is to be stopped ("": none). `ending`: it is already stopping.

    `serving`: gateways may route to it, or it stops together with other launches, so it needs permission.
    """

    launch: str
    serving: bool
    ending: bool = False


@dataclass(frozen=True, slots=True)
class Permitted:
    """The disruption is allowed and has been recorded. A launch that is not `serving` has no endpoint to withdraw."""

    serving: bool = True


@dataclass(frozen=True, slots=True)
class Blocked:
    """A rule blocks the drain for now."""

    rule: Rule
    why: str


@dataclass(frozen=True, slots=True)
class RulesChanged:
    """An input of the disruption rules changed."""


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """The endpoint is `draining` as of store `revision`."""

    revision: int


@dataclass(frozen=True, slots=True)
class GatewaysTold:
    """The latest report of every gateway with a live lease."""

    gateways: tuple[GatewayLoad, ...]


@dataclass(frozen=True, slots=True)
class EngineCounted:
    """The engine's request count (None: no response) and its schedulers' timestamps."""

    requests: int | None
    stamps: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class StoreFailed:
    """The store gave no definite result for the effect named `what`; it is retried."""

    what: str


@dataclass(frozen=True, slots=True)
class UndrainAsked:
    by: str


@dataclass(frozen=True, slots=True)
class Returned:
    """The endpoint is `ready` again."""


@dataclass(frozen=True, slots=True)
class LaunchEnded:
    """All processes of the launch have exited; `why` is the reason in its fault notice."""

    why: str


@dataclass(frozen=True, slots=True)
class GroupReady:
    """A launch of the group is serving."""

    launch: str


@dataclass(frozen=True, slots=True)
class GroupFailed:
    """The daemon has given up starting the group."""

    why: str


@dataclass(frozen=True, slots=True)
class TimerFired:
    name: str


DrainEvent = (
    Began
    | Permitted
    | Blocked
    | RulesChanged
    | Withdrawn
    | GatewaysTold
    | EngineCounted
    | StoreFailed
    | UndrainAsked
    | Returned
    | LaunchEnded
    | GroupReady
    | GroupFailed
    | TimerFired
)


@dataclass(frozen=True, slots=True)
class HoldGroup:
    """Prevent new launches until the group is released."""


@dataclass(frozen=True, slots=True)
class AskPermission:
    """Record the disruption if minReady and the budget allow it."""


@dataclass(frozen=True, slots=True)
class GiveBackPermission:
    """Remove the recorded disruption."""


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Rewrite the endpoint as `draining`: same generation, by compare-and-swap."""

    launch: str


@dataclass(frozen=True, slots=True)
class CountEngine:
    """Query the engine's request count."""

    launch: str


@dataclass(frozen=True, slots=True)
class HandOver:
    """Update the endpoint to tell gateways to migrate its running streams."""

    launch: str


@dataclass(frozen=True, slots=True)
class StopLaunch:
    """Write the notice, send SIGTERM to the main process, and SIGKILL the rest after `grace` seconds."""

    launch: str
    grace: float


@dataclass(frozen=True, slots=True)
class Return:
    """Rewrite the endpoint as `ready` and allow restarts again."""

    launch: str


@dataclass(frozen=True, slots=True)
class Relaunch:
    """Release the group so that it starts again."""


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Fire `TimerFired(name)` after `delay` seconds; a timer of the same name is replaced."""

    name: str
    delay: float


@dataclass(frozen=True, slots=True)
class Finish:
    """The drain is over; its state holds the result."""


DrainEffect = (
    HoldGroup
    | AskPermission
    | GiveBackPermission
    | Withdraw
    | CountEngine
    | HandOver
    | StopLaunch
    | Return
    | Relaunch
    | SetTimer
    | Finish
)
