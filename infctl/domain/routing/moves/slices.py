"""Decides how the context of a moving stream, or a long new prompt, reaches its target (ADR 27). Pure.

SGLang prefills before it decodes, so a target gets this work in rounds, and its own streams get a token after each.
A context that is too long for a round goes in slices: requests for a growing prefix, which the target caches. The
stream switches to the target when the rest fits a round or, if its source is still alive, is only a short tail.
"""

import math
from dataclasses import dataclass
from enum import Enum, IntEnum, auto

# Seconds of prefill in a round. With a decode step and the request's way to the scheduler, the target's streams pause
# for under a second after a crash, and for under half a second while doing nothing is still an option.
RECOVERY_ROUND_SECONDS = 0.6
MOVE_ROUND_SECONDS = 0.25
TAIL_SECONDS = 0.1  # of prefill; one more slice would take about as long as it saves
MAX_TAIL_SHARE = 0.1  # of the context, so that a switch stays short even if the target is slower than measured
MIN_TAIL_TOKENS = 64  # caches keep whole pages, so no slice can make a tail reliably shorter
MAX_CATCH_UPS = 2  # slices that reached the end; a source that is still ahead after them would stay ahead
MIN_SLICE_TOKENS = 256  # below this, the fixed cost of a prefill step dominates
ASSUMED_RATE = 2000.0  # tokens per second, until one is measured: a slow GPU
SECONDS_PER_ID = 0.25e-6  # to encode and parse a request, which cached ids cost too
# Of the time that a target spends on recovery, the share that it prefills. The rest goes to decode steps.
RECOVERY_PREFILL_SHARE = 0.8


class Source(IntEnum):
    """The worker that a stream leaves, in the order in which they get a round. Planned moves take only part of one."""

    LOST = 0
    STALLED = 1
    HEALTHY = 2
    NONE = 3  # a new request

    @property
    def is_alive(self) -> bool:
        """Whether the stream has a worker meanwhile."""
        return self in (Source.STALLED, Source.HEALTHY)


class Caching(Enum):
    """How a context can get into the target's cache ahead of its stream."""

    SLICES = auto()
    WHOLE = auto()
    NONE = auto()


class Step(Enum):
    SWITCH = auto()
    SLICE = auto()
    SKIP = auto()  # the next stream may go instead
    END_ROUND = auto()


@dataclass(frozen=True, slots=True)
class Context:
    """A moving stream's `tokens`. The target should have `cached` of them, and has `confirmed` so many by a slice.

    `seconds_left`: until the stream would end where it is. `stalled_seconds`: for how long its source has stalled.
    """

    source: Source
    caching: Caching
    tokens: int
    cached: int = 0
    confirmed: int = 0
    catch_ups: int = 0
    seconds_left: float = math.inf
    stalled_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Round:
    """A target's round so far, with `seconds` of prefill in it. Its prefill `rate` is 0 if unknown.

    `backlog`: the tokens that all our moving streams need there. `gateways`: how many send it rounds.
    `has_switch`: a stream that left a live source awaits its first token.
    """

    rate: float
    seconds: float = 0.0
    backlog: int = 0
    gateways: int = 1
    has_switch: bool = False


def decide(context: Context, current: Round) -> tuple[Step, int]:
    """Return what to do with a stream in this round, and up to which token that prefills its context."""
    rate = current.rate or ASSUMED_RATE
    uncached = context.tokens - context.cached
    room = _count_room(context.source, current)
    fits = uncached <= room
    must_be_whole = context.caching is not Caching.SLICES
    if not context.source.is_alive:
        may_switch = fits or must_be_whole
    elif _has_short_tail(context, rate):
        may_switch = True
    elif _should_stay(context, current.backlog, rate):
        return Step.SKIP, 0
    else:
        may_switch = context.caching is Caching.NONE

    if current.has_switch and not may_switch:
        return Step.END_ROUND, 0  # a slice would lengthen that stream's pause
    if fits or (not current.seconds and (may_switch or must_be_whole)):
        return (Step.SWITCH if may_switch else Step.SLICE), context.tokens
    if may_switch or must_be_whole or room < MIN_SLICE_TOKENS:
        return Step.END_ROUND, 0
    return Step.SLICE, context.cached + room


def _count_room(source: Source, current: Round) -> int:
    """Return how many tokens one more request may add to the round."""
    limit = MOVE_ROUND_SECONDS if source.is_alive else RECOVERY_ROUND_SECONDS
    room = int((limit / current.gateways - current.seconds) * (current.rate or ASSUMED_RATE))
    if not current.rate:
        room = min(room, MIN_SLICE_TOKENS)  # the target may be a CPU
    return room if current.seconds else max(room, MIN_SLICE_TOKENS)


def _has_short_tail(context: Context, rate: float) -> bool:
    """Return whether the target lacks few enough tokens, or has tried often enough to catch up.

    Only the target's own answer counts, because the prefix index may be wrong.
    """
    tail = context.tokens - context.confirmed
    longest = min(TAIL_SECONDS * rate, MAX_TAIL_SHARE * context.tokens)
    return tail <= max(MIN_TAIL_TOKENS, longest) or context.catch_ups >= MAX_CATCH_UPS


def _should_stay(context: Context, backlog: int, rate: float) -> bool:
    if context.source is Source.HEALTHY:
        return context.seconds_left < (context.tokens - context.cached) / rate
    # Without a cache, leaving is final and costs the whole queue. To wait as long first at most doubles the pause.
    return context.caching is Caching.NONE and context.stalled_seconds < backlog / rate


def is_short_request(uncached: int, rate: float | None) -> bool:
    """Check whether a new request may go whole, between the rounds. A longer one would stall the engine's streams."""
    return uncached <= max(MIN_SLICE_TOKENS, RECOVERY_ROUND_SECONDS * (rate or ASSUMED_RATE))


def request_seconds(tokens: int, cached: int, rate: float) -> float:
    """Return what a request for a prefix of so many `tokens` adds to a round."""
    return (tokens - cached) / (rate or ASSUMED_RATE) + tokens * SECONDS_PER_ID
