"""The fault matrix as data: faults, moments, request kinds, and the guarantee for each combination.

`orders` gives the faults to inject for a cell, and `promised` gives what its client can rely on.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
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
    """`protected`: it can be continued on another worker once it has begun. `stateful`: only with the plugin."""

    surface: Surface
    stream: bool
    protected: bool = True
    stateful: bool = False
    image: bool = False

    def __str__(self) -> str:
        suffix = "-stateful" if self.stateful else "" if self.protected else "-unprotected"
        return f"{self.surface}-{'stream' if self.stream else 'whole'}{suffix}{'-image' * self.image}"

    @property
    def contract(self) -> str:
        return "continuable" if self.protected else "none" if self.stream else "restart-only"


@dataclass(frozen=True)
class Cell:
    fault: Fault
    moment: Moment
    kind: Kind

    def __str__(self) -> str:
        return f"{self.fault}_{self.moment}_{self.kind}"


WITH_IMAGE = Kind(Surface.CHAT, stream=True, image=True)


def kinds(moment: Moment) -> tuple[Kind, ...]:
    """What is never moved cannot be struck while it is."""
    protected = tuple(Kind(surface, stream) for stream in (True, False) for surface in Surface)
    if moment is Moment.MIGRATION:
        return protected
    return (*protected, Kind(Surface.COMPLETION, True, protected=False), Kind(Surface.GENERATE, False, protected=False))


def cells(which: str) -> Iterator[Cell]:
    """Yield `all` cells, or `each` fault at each moment with the kinds in rotation, some with state or an image."""
    for row, fault in enumerate(Fault):
        for column, moment in enumerate(Moment):
            candidates = kinds(moment)
            if which == "all":
                stateful = (replace(kind, stateful=True) for kind in candidates if kind.protected)
                yield from (Cell(fault, moment, kind) for kind in (*candidates, *stateful, WITH_IMAGE))
                continue
            kind = candidates[(row + column) % len(candidates)]
            # a stateful request waits longer on a slow worker, which may be compiling for it
            if kind.protected and (row + column // 2) % 2 == 0 and fault is not Fault.CRAWL:
                kind = replace(kind, stateful=True)
            elif kind.surface is Surface.CHAT and fault not in (Fault.CRAWL, Fault.FULL_QUEUE):
                kind = replace(kind, image=True)
            yield Cell(fault, moment, kind)


@dataclass(frozen=True)
class Order:
    """A fault for the engine that has the request (`second`: for the one that it moves to)."""

    fault: dict[str, Any]
    second: bool = False

    def faults(self) -> list[dict[str, Any]]:
        """Return what to send to the engine. It holds the request until the fault strikes, however late that is."""
        trigger = {key: self.fault[key] for key in ("call", "tokens", "after") if key in self.fault}
        if not trigger:
            return [self.fault]
        return [{"kind": "hold", "at": trigger.get("tokens", 1)}, self.fault, {"kind": "hold", "at": 0, **trigger}]


_INJECTIONS: dict[Fault, dict[str, Any]] = {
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
_TRIGGERS: dict[Moment, dict[str, Any]] = {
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
    injection = _INJECTIONS[fault]
    trigger = _TRIGGERS[moment]
    begun = moment in _BEGUN
    if fault in _FELT_LATER and moment is Moment.LAST_TOKEN:
        trigger = {**trigger, "tokens": TOKENS - 2}
    if fault is Fault.ERROR_BEFORE and begun:
        return Order({**_INJECTIONS[Fault.CUT], **trigger}), Order(_REFUSED, second=True)
    if fault is Fault.ERROR_BEFORE and moment is Moment.QUEUED:
        return (Order(_REFUSED),)
    if injection["kind"] == "wire" and moment in (Moment.QUEUED, Moment.PREFILL):
        trigger = {"call": True}  # a timer could fire after the first token
    if fault is Fault.ERROR_AFTER and not begun:
        trigger = _TRIGGERS[Moment.FIRST_TOKEN]
    if fault is Fault.WRONG_TOKEN and begun:
        injection = {"kind": "wire", "do": "taken_back"}
    if moment is Moment.MIGRATION:
        return Order({**_INJECTIONS[Fault.CUT], **_TRIGGERS[Moment.MID_STREAM]}), Order(
            {**injection, **trigger}, second=True
        )
    return (Order({**injection, **trigger}),)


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


def stays_on_slow_worker(cell: Cell) -> bool:
    """Return whether the request stays on its slow worker, because it may be the cause, or cannot be replayed."""
    is_decoding = cell.moment in (Moment.MID_STREAM, Moment.LAST_TOKEN)
    return cell.fault is Fault.CRAWL and (not is_decoding or cell.kind.contract == "none")


def promised(cell: Cell) -> Promise:
    """Another worker is well, so an answer is whole, unless its client has seen a part that cannot be continued."""
    fault = cell.fault
    moment = cell.moment
    if stays_on_slow_worker(cell):
        return Promise({End.WHOLE}, len(orders(fault, moment)), silence=20.0)
    lost = cell.kind.contract == "none" and (moment in _BEGUN or fault is Fault.ERROR_AFTER)
    ends = {End.NOT_RECOVERABLE if lost else End.WHOLE}
    attempts = 1 if lost else 1 + len(orders(fault, moment))
    if moment is Moment.LAST_TOKEN:  # the engine may be quicker than its end
        ends = ends | {End.WHOLE}
        attempts = 1
    return Promise(ends, attempts, silence=20.0 if fault in (Fault.FREEZE_RANK, Fault.CRAWL) else 10.0)
