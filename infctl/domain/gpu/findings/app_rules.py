"""Rules for application faults: which process is affected, and when the GPU itself becomes suspect.

Invariants: a process is judged once, however many lines it causes; faults of foreign processes are only recorded; a GPU
is suspect after two faults in a day that no other GPU shared, since a shared fault points to software.
"""

from __future__ import annotations

from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.findings.state import MOST_GPUS, MOST_NAMES, Findings, Transition, bounded, finding, observe
from infctl.domain.gpu.findings.verdict import certain, owe_canary
from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning

SUSPECTING = frozenset({13, 31, 43})
BURST = 180.0
DAY = 86400.0
LOOK = 5.0  # seconds in which other GPUs may show the same fault
STRANGER = 30.0  # seconds in which a process may still turn out to be ours
AGAIN = 10.0  # seconds in which a line without a pid, or an Xid 45, belongs to the same fault


def class_for(turn: Transition, pid: int | None) -> FaultClass:
    """Return `app`, or `info` if the process is not ours."""
    return FaultClass.APP if pid is None or any(pid == ours for _, ours, _ in turn.state.workers) else FaultClass.INFO


def app_fault(turn: Transition, one: Finding, pid: int | None) -> None:
    """Judge the process named by an `app` fault or, without a pid, the only group on the GPU."""
    state = turn.state
    if pid is not None:
        ours = tuple(pci for pci, worker, _ in state.workers if worker == pid)
        if ours:
            _judge_once(turn, f"pid {pid}", ours[0] or one.pci, one, (pid,))
        else:
            strangers = {k: v for k, v in state.strangers.items() if state.time - v[1] <= STRANGER}
            turn.change(strangers=bounded({**strangers, pid: (one.id, state.time)}, MOST_NAMES))
        return
    groups = {group for pci, _, group in state.workers if pci == one.pci}
    if one.pci and len(groups) == 1:
        name = f"gpu {one.pci}"
        if state.time - state.told.get(f"{name} at", -AGAIN) >= AGAIN:
            _judge_once(turn, name, one.pci, one, ())


def ended_for(state: Findings, line: KernelLine, meaning: XidMeaning) -> int | None:
    """Return the Xid that explains the named process's exit, or None if the exit explains the line.

    Xid 45 follows any process that exits with work on a GPU, whatever the reason.
    """
    if not meaning.derived and line.caused_by is None:
        return line.xid if meaning.fault_class.weight > FaultClass.INFO.weight else None
    if line.caused_by is not None:
        return line.caused_by
    just = [one for one in state.open.values() if one.pci == line.pci and state.epoch - one.last_at <= AGAIN]
    grave = [one for one in just if one.fault_class.holds or not one.settled]  # these kill every process on the GPU
    numbers = [one.key.removeprefix("xid-") for one in sorted(grave, key=lambda one: one.last_at, reverse=True)]
    return next((int(number) for number in numbers if number.isdecimal()), None)


def _judge_once(turn: Transition, name: str, pci: str, one: Finding, pids: tuple[int, ...]) -> None:
    if name in turn.state.told:
        return
    told = {**turn.state.told, name: turn.state.time}
    if not pids:
        told[f"{name} at"] = turn.state.time
    turn.change(told=bounded(told, MOST_NAMES))
    turn.emit(ev.Judge(pci, one.id, FaultClass.APP, one.latest or one.evidence, pids))


def workers_changed(turn: Transition, workers: tuple[tuple[str, int, str], ...]) -> None:
    """Forget verdicts on exited processes, and match recent faults to new ones."""
    state = turn.state
    pids = {pid for _, pid, _ in workers}
    moved = {
        pci for pci in (*state.gpus, *(p for p, _, _ in state.workers)) if _on(pci, state.workers) != _on(pci, workers)
    }
    told = {
        name: at
        for name, at in state.told.items()
        if name.endswith(" at")
        or name in {f"pid {pid}" for pid in pids}
        or (name[:4] == "gpu " and name[4:] not in moved)
    }
    turn.change(workers=workers, told=told)
    for pid in sorted(pids & set(state.strangers)):
        name, at = state.strangers[pid]
        one = turn.state.open.get(name)
        turn.change(strangers={k: v for k, v in turn.state.strangers.items() if k != pid})
        if one is None or turn.state.time - at > STRANGER:
            continue
        if one.fault_class is FaultClass.INFO:
            turn.put(replace(one, fault_class=FaultClass.APP))
            turn.emit(ev.Worsened(one.id, FaultClass.INFO))
        app_fault(turn, turn.state.open[name], pid)


def _on(pci: str, workers: tuple[tuple[str, int, str], ...]) -> set[int]:
    return {pid for place, pid, _ in workers if place == pci}


def note_burst(turn: Transition, pci: str, at: float, replayed: bool) -> None:
    """Record an application fault; a second one within a day schedules a check for a suspect GPU."""
    if not pci:
        return
    before = tuple(start for start in turn.state.bursts.get(pci, ()) if abs(at - start) <= DAY)
    if any(abs(at - start) <= BURST for start in before):
        return
    starts = (*before, at)[-MOST_NAMES:]
    turn.change(bursts=bounded({**turn.state.bursts, pci: starts}, MOST_GPUS))
    if len(starts) >= 2:
        look = (turn.state.time + LOOK, replayed)
        turn.change(suspects=bounded({**turn.state.suspects, pci: look}, MOST_GPUS))


def check_suspects(turn: Transition) -> None:
    """Open a finding for each due GPU that had two faults which no other GPU shared."""
    for pci, (due, replayed) in tuple(turn.state.suspects.items()):
        if due > turn.state.time:
            continue
        turn.change(suspects={k: v for k, v in turn.state.suspects.items() if k != pci})
        elsewhere = [at for other, starts in turn.state.bursts.items() if other != pci for at in starts]
        alone = [at for at in turn.state.bursts.get(pci, ()) if all(abs(at - other) > BURST for other in elsewhere)]
        if len(alone) < 2 or turn.state.of(pci, "suspect") is not None:
            continue
        text = f"{len(alone)} application faults within a day on this GPU only: a canary must pass"
        seen = finding(pci, "suspect", FaultClass.DRAIN_RESET, text, max(alone), replayed=replayed)
        one, _ = observe(turn, seen)
        owe_canary(turn, pci, 2)
        certain(turn, one, text)
