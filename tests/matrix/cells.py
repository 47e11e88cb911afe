"""The fault matrix as data: what strikes, when, on which kind of request, and what its client may rely on.

Pure. `orders` says what the engines are told for a cell; `promised` is the whole of the promise.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

TOKENS = 24  # of every answer
MIDDLE = TOKENS // 2


class Fault(StrEnum):
    KILL_RANK = "kill-rank"
    FREEZE_RANK = "freeze-rank"
    KILL_GROUP = "kill-group"
    CUT = "cut-connection"
    CRAWL = "crawl"
    GARBAGE = "garbage-frame"
    WRONG_TOKEN = "wrong-token"
    FULL_QUEUE = "full-queue"
    ERROR_BEFORE = "500-before-a-token"
    ERROR_AFTER = "500-after-a-token"


class Moment(StrEnum):
    QUEUED = "queued"
    PREFILL = "prefill"
    FIRST_TOKEN = "first-token"
    MID_STREAM = "mid-stream"
    LAST_TOKEN = "last-token"
    MIGRATION = "migration"


class Surface(StrEnum):
    CHAT = "chat"
    COMPLETION = "completion"
    GENERATE = "generate"


@dataclass(frozen=True)
class Kind:
    """`protected`: it can be continued on another worker once it has begun."""

    surface: Surface
    stream: bool
    protected: bool = True

    def __str__(self) -> str:
        return f"{self.surface}-{'stream' if self.stream else 'whole'}{'' if self.protected else '-unprotected'}"


@dataclass(frozen=True)
class Cell:
    fault: Fault
    moment: Moment
    kind: Kind

    def __str__(self) -> str:
        return f"{self.fault}_{self.moment}_{self.kind}"


def kinds(moment: Moment) -> tuple[Kind, ...]:
    """What is never moved cannot be struck while it is."""
    protected = tuple(Kind(surface, stream) for stream in (True, False) for surface in Surface)
    if moment is Moment.MIGRATION:
        return protected
    return (*protected, Kind(Surface.COMPLETION, True, protected=False), Kind(Surface.GENERATE, False, protected=False))


def cells(which: str) -> Iterator[Cell]:
    """`all` of them; `each` fault at each moment, the kinds in turn; or the `diagonal`, each fault once."""
    for row, fault in enumerate(Fault):
        for column, moment in enumerate(Moment):
            every = kinds(moment)
            if which == "all":
                yield from (Cell(fault, moment, kind) for kind in every)
            elif which == "each":
                yield Cell(fault, moment, every[(row + column) % len(every)])
            elif column == row % len(Moment):
                yield Cell(fault, moment, every[row * 3 % len(every)])


@dataclass(frozen=True)
class Order:
    """A fault for the engine that has the request (`second`: for the one that it moves to)."""

    fault: dict[str, Any]
    second: bool = False


_WHAT: dict[Fault, dict[str, Any]] = {
    Fault.KILL_RANK: {"kind": "die", "rank": 1},
    Fault.FREEZE_RANK: {"kind": "freeze", "rank": 1},
    Fault.KILL_GROUP: {"kind": "die", "rank": "main"},  # all others go with it
    Fault.CUT: {"kind": "wire", "do": "cut"},
    Fault.CRAWL: {"kind": "slow", "factor": 200},  # five seconds for a token
    Fault.GARBAGE: {"kind": "wire", "do": "garbage"},
    Fault.WRONG_TOKEN: {"kind": "wire", "do": "bad_id"},
    Fault.FULL_QUEUE: {"kind": "wire", "do": "abort_503"},
    Fault.ERROR_BEFORE: {"kind": "wire", "do": "abort_500"},
    Fault.ERROR_AFTER: {"kind": "wire", "do": "abort_500"},
}
# from the arrival of the call; what keeps it from its first token lasts longer than these seconds
_WHEN: dict[Moment, dict[str, Any]] = {
    Moment.QUEUED: {"call": True, "after": 0.1},
    Moment.PREFILL: {"call": True, "after": 0.2},
    Moment.FIRST_TOKEN: {"call": True, "tokens": 1},
    Moment.MID_STREAM: {"call": True, "tokens": MIDDLE},
    Moment.LAST_TOKEN: {"call": True, "tokens": TOKENS - 1},
    Moment.MIGRATION: {"call": True, "after": 0.2},
}
# a rank has answered for the token that comes next: what befalls it is felt one later
_FELT_LATER = (Fault.KILL_RANK, Fault.FREEZE_RANK)
_BEGUN = (Moment.FIRST_TOKEN, Moment.MID_STREAM, Moment.LAST_TOKEN)
_REFUSED = {"kind": "wire", "do": "http_500"}


def orders(fault: Fault, moment: Moment) -> tuple[Order, ...]:
    """What breaks where. Three pairs need a word:

    * a 500 before a token, at a moment when tokens are out already, is what the request meets where it moves to;
    * a 500 after a token, at a moment when none is out yet, comes with the first one;
    * a wrong token that can be told from a right one is an id outside the vocabulary, or one that was sent and is taken
      back. Any other can only be noticed by the group's own canary.
    """
    what, when = _WHAT[fault], _WHEN[moment]
    begun = moment in _BEGUN
    if fault in _FELT_LATER and moment is Moment.LAST_TOKEN:
        when = {**when, "tokens": TOKENS - 2}
    if fault is Fault.ERROR_BEFORE and begun:
        return Order({**_WHAT[Fault.CUT], **when}), Order(_REFUSED, second=True)
    if fault is Fault.ERROR_BEFORE and moment is Moment.QUEUED:
        return (Order(_REFUSED),)
    if fault is Fault.ERROR_AFTER and not begun:
        when = _WHEN[Moment.FIRST_TOKEN]
    if fault is Fault.WRONG_TOKEN and begun:
        what = {"kind": "wire", "do": "taken_back"}
    if moment is Moment.MIGRATION:
        return Order({**_WHAT[Fault.CUT], **_WHEN[Moment.MID_STREAM]}), Order({**what, **when}, second=True)
    return (Order({**what, **when}),)


class End(StrEnum):
    WHOLE = "whole"  # each token once, `[DONE]` or a body, usage as if nothing had happened
    NOT_RECOVERABLE = "not_recoverable"  # a typed error after what had come, and no `[DONE]`


@dataclass(frozen=True)
class Promise:
    """`attempts`: the request was sent to so many workers at least, or the fault did not strike. `silence`: the longest
    that a client waits for the next token (seconds), with room for a busy machine.
    """

    ends: set[End]
    attempts: int
    silence: float


def sits_it_out(cell: Cell) -> bool:
    """Return whether the request stays on its slow worker, because it has tokens and cannot be replayed."""
    return cell.fault is Fault.CRAWL and not cell.kind.protected and cell.moment in _BEGUN


def promised(cell: Cell) -> Promise:
    """Another worker is well, so an answer is whole, unless it had begun and was said to be unprotected."""
    fault, moment = cell.fault, cell.moment
    if sits_it_out(cell):
        return Promise({End.WHOLE}, 1, silence=20.0)
    lost = not cell.kind.protected and (moment in _BEGUN or fault is Fault.ERROR_AFTER)
    ends = {End.NOT_RECOVERABLE if lost else End.WHOLE}
    attempts = 1 if lost else 1 + len(orders(fault, moment))
    if moment is Moment.LAST_TOKEN:  # the engine may be quicker than its end
        ends, attempts = ends | {End.WHOLE}, 1
    return Promise(ends, attempts, silence=20.0 if fault in (Fault.FREEZE_RANK, Fault.CRAWL) else 10.0)
