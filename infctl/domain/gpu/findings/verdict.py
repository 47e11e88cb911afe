"""Settles severe findings: each waits up to two seconds for the driver's recovery action.

Invariants: routing stops in the step that sees the fault; kills and holds wait for the driver's verdict or the
deadline; every `StopRouting` is followed by a `Judge`; "none" lowers only classes that the catalogue leaves to the
driver, and never below a class already settled. Releasing a held GPU requires a canary.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import (
    BESIDE,
    MOST_GPUS,
    Pending,
    Transition,
    bounded,
    finding,
    heavier,
    observe,
    shelve,
)
from infctl.domain.gpu.types import FaultClass, class_of_action

WAIT, ASKS = 1.8, (0.5, 1.4)  # seconds after the fault, so that the verdict is in within two
QUIET = 30.0  # seconds before a finding that proved minor may stop routing again
LATE = 0.4  # a "none" read sooner than this after the fault is ignored
NEAR = 10.0  # seconds between Xid 48 and the 94 or 95 that classifies it
_NVLINK = {f"xid-{number}" for number in (74, 137, *range(144, 151))}


def places(turn: Transition, one: Finding) -> tuple[str, ...]:
    """Return the GPUs that a finding affects."""
    return (one.pci,) if one.pci else turn.state.pcis()


def needs_verdict(turn: Transition, pci: str, key: str, table: FaultClass) -> bool:
    """Check whether a line of this class needs a new verdict or repeats a settled one."""
    state = turn.state
    before = state.of(pci, key)
    if before is None or before.id in state.pending:
        return True
    at, judged = state.settled_at.get(before.id, (-QUIET, FaultClass.IGNORE))
    if before.fault_class.weight >= table.weight:
        return False
    return table.weight > judged.weight or (state.time - at >= QUIET and not before.fault_class.holds)


def alarm(
    turn: Transition, one: Finding, table: FaultClass, *, follow: bool, floor: FaultClass = FaultClass.IGNORE
) -> None:
    """Stop routing and wait for the driver; call only if `needs_verdict`. `floor` is the class before this line."""
    state = turn.state
    if one.id not in state.open:
        return
    waiting = state.pending.get(one.id)
    if waiting is not None:
        heavy = heavier(waiting.table, table)
        follows = waiting.follow if heavy is waiting.table else follow
        waits = replace(waiting, table=heavy, follow=follows, stopped=waiting.stopped or not one.replayed)
    else:
        waits = Pending(
            one.id,
            table,
            follow,
            since=state.time,
            due=state.time + WAIT,
            asks=tuple(state.time + after for after in ASKS),
            stopped=not one.replayed,
            floor=floor if floor.holds else FaultClass.IGNORE,
        )
        turn.put(replace(one, settled=False))
        turn.emit(ev.Ask(() if one.replayed or not one.pci else (one.pci,)))
    turn.change(pending={**turn.state.pending, one.id: waits})
    if waits.stopped and not (waiting is not None and waiting.stopped):
        for pci in places(turn, one):
            turn.emit(ev.StopRouting(pci, one.id, one.latest or one.evidence))


def judge(turn: Transition, one: Finding, why: str, pids: tuple[int, ...] = ()) -> None:
    """Emit the verdict of a settled finding for each of its GPUs."""
    for pci in places(turn, one):
        turn.emit(ev.Judge(pci, one.id, one.fault_class, why, pids, one.lost))


def certain(turn: Transition, one: Finding, why: str) -> None:
    """Settle a finding without waiting: the driver has already reported, or cannot."""
    state = turn.state
    known = turn.state.open.get(one.id)
    if known is None:
        judge(turn, one, why)
        return
    settled = replace(known, settled=True)
    turn.put(settled)
    turn.change(
        pending={k: v for k, v in state.pending.items() if k != one.id},
        settled_at={**state.settled_at, one.id: (state.time, one.fault_class)},
    )
    if settled.fault_class.holds:
        judge(turn, settled, why)


def settle(turn: Transition, waiting: Pending, verdict: FaultClass | None, why: str) -> None:
    """Settle a pending finding. `verdict` is None if the driver requested nothing or did not respond."""
    state = turn.state
    one = state.open.get(waiting.finding)
    turn.change(
        pending={k: v for k, v in state.pending.items() if k != waiting.finding},
        settled_at={**state.settled_at, waiting.finding: (state.time, waiting.table)},
    )
    if one is None:
        return
    told = verdict is not None and verdict.weight > FaultClass.INFO.weight
    if verdict is not None and told:
        made = heavier(verdict, FaultClass.HW) if waiting.table is FaultClass.HW else verdict
    else:
        made = _beside(turn, one) or waiting.table
        if waiting.none and waiting.follow:
            made = FaultClass.APP if made is FaultClass.APP else FaultClass.INFO
    made = heavier(made, waiting.floor)
    owned = one.driver_owned or waiting.follow or told
    settled = replace(
        one, fault_class=made, settled=True, driver_owned=owned and not one.lost, lost=one.lost and made.kills
    )
    turn.put(settled)
    if made.weight > one.fault_class.weight:
        turn.emit(ev.Worsened(one.id, one.fault_class))
    if made.holds:
        judge(turn, settled, why)
    elif waiting.stopped:
        _let_go(turn, settled, why)


def _let_go(turn: Transition, one: Finding, why: str) -> None:
    """Release the GPUs unless another finding holds them; restart the named process for an `app` fault."""
    state = turn.state
    guilty = {pid for _, pid, _ in state.workers} & set(one.pids)
    pids = tuple(sorted(pid for pid in guilty if f"pid {pid}" not in state.told))
    if one.fault_class is FaultClass.APP and pids:
        turn.change(told={**state.told, **{f"pid {pid}": state.time for pid in pids}})
        judge(turn, one, why, pids)
        return
    for pci in places(turn, one):
        worst = max(
            (f for f in state.open.values() if f.pci in ("", pci) and f.settled and f.fault_class.holds),
            key=lambda f: f.fault_class.weight,
            default=None,
        )
        held, lost = (worst.fault_class, worst.lost) if worst else (FaultClass.INFO, False)
        turn.emit(ev.Judge(pci, one.id, held, why, (), lost))


def _beside(turn: Transition, one: Finding) -> FaultClass | None:
    """Classify a double-bit error by the contained (94) or uncontained (95) error next to it."""
    if one.key != "xid-48":
        return None
    for key, made in (("xid-95", FaultClass.RESET), ("xid-94", FaultClass.APP)):
        other = turn.state.of(one.pci, key)
        if other is not None and min(abs(other.last_at - one.last_at), abs(other.first_at - one.last_at)) <= NEAR:
            return made
    return None


def due(turn: Transition) -> None:
    """Query the driver again, and settle findings whose deadline has passed."""
    for waiting in tuple(turn.state.pending.values()):
        state = turn.state
        one = state.open.get(waiting.finding)
        if waiting.due <= state.time and waiting.asks and waiting.follow and not waiting.none:
            # this process was paused and never queried, so the driver has not timed out
            more = replace(waiting, asks=(), due=state.time + WAIT - ASKS[0])
            turn.change(pending={**state.pending, waiting.finding: more})
            turn.emit(ev.Ask((one.pci,) if one is not None and one.pci else ()))
        elif waiting.due <= state.time:
            said = "the driver requests no action" if waiting.none else "the driver did not respond in time"
            said += "" if waiting.none and waiting.follow else ": the catalogue's class applies"
            settle(turn, waiting, None, said)
        elif waiting.asks and waiting.asks[0] <= state.time:
            later = tuple(at for at in waiting.asks if at > state.time)
            turn.change(pending={**state.pending, waiting.finding: replace(waiting, asks=later)})
            turn.emit(ev.Ask((one.pci,) if one is not None and one.pci else ()))


def record_no_action(turn: Transition, pci: str, began: float) -> None:
    """Record that the driver requested no action in a read that started at `began`."""
    pending = {
        name: replace(waiting, none=True)
        if _concerns(turn, waiting, pci) and began - waiting.since >= LATE
        else waiting
        for name, waiting in turn.state.pending.items()
    }
    if pending != turn.state.pending:
        turn.change(pending=pending)


def record_action(
    turn: Transition, pci: str, action: int, at: float, text: str, source: Source, replayed: bool
) -> None:
    """Record a recovery action other than "none": settle the pending findings and keep one open for it."""
    verdict = class_of_action(action)
    why = f"the driver requests recovery action {action}"
    for waiting in tuple(turn.state.pending.values()):
        if _concerns(turn, waiting, pci) and not replayed:
            settle(turn, waiting, verdict, why)
    near = [f for f in turn.state.open.values() if f.pci == pci and abs(f.last_at - at) <= BESIDE and not f.lost]
    for one in near:
        told = one.settled and one.key != "recovery-action" and one.source is Source.KERNEL_LOG
        if told and one.fault_class.holds and one.fault_class.weight >= verdict.weight:
            turn.put(replace(one, driver_owned=True))
            return
    before = turn.state.of(pci, "recovery-action")
    heavy = [f for f in turn.state.open.values() if f.pci == pci and f.fault_class.holds]
    cause = max(heavy, key=lambda f: f.last_at).id if heavy and before is None else ""
    seen = finding(
        pci, "recovery-action", verdict, text, at, source=source, driver_owned=True, replayed=replayed, cause=cause
    )
    one, new = observe(turn, seen)
    if replayed and verdict.holds:
        if new or (before is not None and not before.settled):
            alarm(turn, one, verdict, follow=True)
    elif before is None or before.fault_class.weight < verdict.weight or not before.settled:
        certain(turn, one, why)


def _concerns(turn: Transition, waiting: Pending, pci: str) -> bool:
    one = turn.state.open.get(waiting.finding)
    return one is not None and one.pci == pci


def close(turn: Transition, one: Finding, why: str) -> None:
    """Close a finding: resume routing if it was stopped, and require a canary if it held a GPU."""
    waiting = turn.state.pending.get(one.id)
    done = shelve(turn, one, why)
    if waiting is not None and waiting.stopped:
        _let_go(turn, replace(done, fault_class=FaultClass.INFO, lost=False), why)
    if one.fault_class.holds and one.settled:
        level = 3 if one.key in _NVLINK or one.key.startswith("sxid-") else 2
        for pci in places(turn, one):
            owe_canary(turn, pci, level)


def was_reset(turn: Transition, pci: str, why: str, cured: Callable[[Finding], bool] = lambda _: True) -> None:
    """Close the findings that a reset `cured`; conditions that persist will be detected again."""
    turn.change(bad={k: v for k, v in turn.state.bad.items() if k[0] != pci})
    turn.change(bursts={k: v for k, v in turn.state.bursts.items() if k != pci})
    for one in tuple(turn.state.open.values()):
        if pci and one.pci == pci and cured(one):
            close(turn, one, f"the GPU was reset: {why}" if why else "the GPU was reset")


def owe_canary(turn: Transition, pci: str, level: int) -> None:
    needed = max(level, turn.state.needs_canary.get(pci, 0))
    turn.change(needs_canary=bounded({**turn.state.needs_canary, pci: needed}, MOST_GPUS))


def run_canaries(turn: Transition) -> None:
    """Request each due canary once nothing else holds its GPU; request it again after a new hold."""
    if not turn.state.needs_canary and not turn.state.canary_asked:
        return
    holding = {f.pci for f in turn.state.open.values() if f.key != "suspect" and (f.fault_class.holds or not f.settled)}
    asked = dict(turn.state.canary_asked)
    for pci, level in turn.state.needs_canary.items():
        if holding & {pci, ""}:
            asked.pop(pci, None)
        elif asked.get(pci) != level:
            asked[pci] = level
            turn.emit(ev.RunCanary(pci, level))
    turn.change(canary_asked={pci: level for pci, level in asked.items() if pci in turn.state.needs_canary})
