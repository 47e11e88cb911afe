"""Decides what becomes of a request on a stalled worker (R6, ADR 12). Pure.

A frozen worker and one that is busy with a long step look the same from outside. So a stream that is getting tokens
has its move prepared early, because that can be dropped. A request that may itself be the cause waits, because it would
stall the next worker too. A request that cannot be moved stays: the worker may wake up.
"""

from dataclasses import dataclass
from enum import Enum, auto

SLOW_PREFILL = 200.0  # tokens a second, assumed for a worker whose rate has not been measured
SLOWDOWN = 10.0  # a prefill on an overloaded machine may take this many times its estimate
ORDINARY_WAIT = 0.1  # of the hang deadline, like the next two
UNUSUAL_WAIT = 0.4  # longer, because it may stall the next worker too
LONGEST_WAIT = 0.6  # still before the daemon ends the launch
UNREACHABLE = 4.0  # stall times for which a silent HTTP server is waited for; with the move, a pause stays below 10 s


class Action(Enum):
    STAY = auto()
    MOVE = auto()  # if another group is ready for it
    MOVE_SUSPECT = auto()  # the same, and it never moves for a stall again
    MOVE_UNUSUAL = auto()  # the same, but never to the pool's last ready group
    FAIL = auto()  # with a non-retryable error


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
    use. `moved`: it has left a stall as a suspect before.
    """

    tokens: int
    age: float
    prefill: float
    compiles: bool = False
    movable: bool = True
    moved: bool = False


def decide(stall: Stall, request: Affected) -> Action:
    """Return what to do with the request now; ask again while the stall lasts."""
    move = Action.MOVE if request.movable else Action.STAY
    ordinary = not request.compiles and request.prefill < stall.limit
    unreachable = stall.unreachable >= stall.limit * (1.0 if ordinary else UNREACHABLE)
    if stall.unfit:
        return move
    # the first decode steps compile too, and they follow the first token
    if request.tokens > (2 if request.compiles else 0):
        # a long context waits for a prefill that should end sooner than its own replay would
        return move if unreachable or stall.seconds >= min(request.prefill, stall.step) else Action.STAY
    sent_after = stall.seconds - request.age
    if sent_after > stall.limit * (0.25 if ordinary else 1.0):
        return move  # the stall had begun before
    # just ahead of the daemon's kill, which would move it to the next worker
    if stall.seconds >= stall.hang - min(stall.limit, stall.hang / 4):
        return Action.FAIL
    wait = stall.hang * (ORDINARY_WAIT if ordinary else UNUSUAL_WAIT) + SLOWDOWN * request.prefill
    wait = min(wait, stall.hang * LONGEST_WAIT)
    if not request.movable or request.moved:
        return Action.STAY
    if unreachable or (ordinary and stall.seconds >= wait):
        return Action.MOVE_SUSPECT
    return Action.MOVE_UNUSUAL if stall.seconds >= wait else Action.STAY
