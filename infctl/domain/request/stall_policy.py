"""Decides what becomes of a request on a stalled worker (R6, ADR 12). Pure.

A frozen worker and one that is busy with a long step look the same from outside. So a stream that is getting tokens
has its move prepared early, because that can be dropped. A likely cause of the stall waits, because it would stall the
next worker too (ADR 43). A request that cannot be moved stays: the worker may wake up.
"""

from dataclasses import dataclass
from enum import Enum, auto

from infctl.domain.request.phases import has_just_started

SLOW_PREFILL = 200.0  # tokens a second, assumed for a worker whose rate has not been measured
SUSPECT_AFTER = 0.1  # of the hang deadline, so 30 s: longer than most compiles, and shorter than clients' timeouts
UNREACHABLE = 4.0  # stall times for which a silent HTTP server is waited for; with the move, a pause stays below 10 s


class Action(Enum):
    STAY = auto()
    MOVE = auto()  # if another group is ready for it
    MOVE_ONCE = auto()  # the same, and it leaves no other worker in this way
    HOLD = auto()  # it stays, because it is a likely cause
    SUSPECT = auto()  # the same, and the stall counts against it like a crash
    FAIL = auto()


@dataclass(frozen=True, slots=True)
class Stall:
    """A stall so far, in seconds. `limit` is the cluster's stall time and `hang` the group's hang deadline.

    `unreachable`: how long the engine's HTTP server has not answered. `step`: how long the prompts sent to it may keep
    it busy. `unfit`: its daemon has found a fault or a stopped rank.
    """

    seconds: float
    limit: float
    hang: float
    unreachable: float = 0.0
    step: float = 0.0
    unfit: bool = False


@dataclass(frozen=True, slots=True)
class Affected:
    """A request on the stalled worker. `tokens`: how many this worker has decoded. `age`: seconds since its dispatch.

    `prefill`: estimated seconds to prefill its context. `compiles`: it uses a feature that engines compile on first
    use. `is_repeat`: another worker has crashed under it, or stalled and not recovered.
    """

    tokens: int
    age: float
    prefill: float
    compiles: bool = False
    movable: bool = True
    is_repeat: bool = False

    @property
    def is_starting(self) -> bool:
        """The first decode step may compile too, so it says nothing about the second."""
        return has_just_started(self.tokens - 1 if self.compiles else self.tokens)

    def is_ordinary(self, stall: Stall) -> bool:
        return not self.compiles and self.prefill < stall.limit


def may_be_cause(stall: Stall, request: Affected) -> bool:
    """Check that the daemon has found no other cause, and that the request was there when the stall began."""
    sent_after = stall.seconds - request.age
    # The start of a stall is known only roughly, so a request that is likelier to cause one gets a wider margin.
    return not stall.unfit and sent_after <= stall.limit * (0.25 if request.is_ordinary(stall) else 1.0)


def decide(stall: Stall, request: Affected) -> Action:
    """Return what to do with the request now; ask again while the stall lasts."""
    move = Action.MOVE if request.movable else Action.STAY
    if not may_be_cause(stall, request):
        return move
    unreachable = stall.unreachable >= stall.limit * (1.0 if request.is_ordinary(stall) else UNREACHABLE)
    if not request.is_starting and unreachable:
        return move
    if not request.is_starting and not request.is_repeat:
        # a long context waits for a prefill that should end sooner than its own replay would
        return move if stall.seconds >= min(request.prefill, stall.step) else Action.STAY
    # just ahead of the daemon's kill, which would move it to the next worker
    if stall.seconds >= stall.hang - min(stall.limit, stall.hang / 4):
        return Action.FAIL
    if not unreachable:
        return Action.SUSPECT if stall.seconds >= SUSPECT_AFTER * stall.hang else Action.HOLD
    return Action.MOVE_ONCE if request.movable and not request.is_repeat else Action.STAY
