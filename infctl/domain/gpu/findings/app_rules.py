"""Rules for application faults: which process is affected, and when the GPU itself becomes suspect.

Invariants: a process is judged once, however many lines it causes; faults of foreign processes are only recorded; a GPU
is suspect after two faults in a day that no other GPU shared, since a shared fault points to software. So does a
fault of another process that the GPU's workers outlive.
"""

from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.findings.state import (
    MAX_GPUS,
    MAX_NAMES,
    Findings,
    Transition,
    bounded,
    make_observation,
    observe,
    without,
)
from infctl.domain.gpu.findings.verdict import require_canary, settle_now
from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning

BURST_SECONDS = 180.0
DAY = 86400.0  # two faults of one GPU within this time point at the GPU; further apart, at software
SHARED_FAULT_SECONDS = 5.0  # seconds in which other GPUs may show the same fault
UNKNOWN_PID_SECONDS = 30.0  # seconds in which a process may still turn out to be ours
SAME_FAULT_SECONDS = 10.0  # seconds in which a line without a pid, or an Xid 45, belongs to the same fault


def class_for(transition: Transition, pid: int | None) -> FaultClass:
    """Return `app`, or `info` if the process is not ours."""
    return (
        FaultClass.APP
        if pid is None or any(pid == worker for _, worker, _ in transition.state.workers)
        else FaultClass.INFO
    )


def judge_app_fault(transition: Transition, finding: Finding, pid: int | None) -> None:
    """Judge the process named by an `app` fault or, without a pid, the only group on the GPU."""
    state = transition.state
    if pid is not None:
        pcis = tuple(pci for pci, worker, _ in state.workers if worker == pid)
        if pcis:
            _judge_once(transition, f"pid {pid}", pcis[0] or finding.pci, finding, (pid,))
        else:
            strangers = {k: v for k, v in state.strangers.items() if state.time - v[1] <= UNKNOWN_PID_SECONDS}
            transition.change(strangers=bounded({**strangers, pid: (finding.id, state.time)}, MAX_NAMES))
        return
    groups = {group for pci, _, group in state.workers if pci == finding.pci}
    if finding.pci and len(groups) == 1:
        name = f"gpu {finding.pci}"
        if state.time - state.judged.get(f"{name} at", -SAME_FAULT_SECONDS) >= SAME_FAULT_SECONDS:
            _judge_once(transition, name, finding.pci, finding, ())


def ended_for(state: Findings, line: KernelLine, meaning: XidMeaning) -> int | None:
    """Return the Xid that explains the named process's exit, or None if the exit explains the line.

    Xid 45 follows any process that exits with work on a GPU, whatever the reason.
    """
    if not meaning.derived and line.caused_by is None:
        return line.xid if meaning.fault_class.weight > FaultClass.INFO.weight else None
    if line.caused_by is not None:
        return line.caused_by
    recent = [
        finding
        for finding in state.open.values()
        if finding.pci == line.pci and state.epoch - finding.last_at <= SAME_FAULT_SECONDS
    ]
    # these kill every process on the GPU
    severe = [finding for finding in recent if finding.fault_class.holds or not finding.settled]
    newest_first = sorted(severe, key=lambda finding: finding.last_at, reverse=True)
    return next((finding.xid for finding in newest_first if finding.xid is not None), None)


def _judge_once(transition: Transition, name: str, pci: str, finding: Finding, pids: tuple[int, ...]) -> None:
    if name in transition.state.judged:
        return
    judged = {**transition.state.judged, name: transition.state.time}
    if not pids:
        judged[f"{name} at"] = transition.state.time
    transition.change(judged=bounded(judged, MAX_NAMES))
    transition.emit(ev.Judge(pci, finding.id, FaultClass.APP, finding.latest or finding.evidence, pids))


def on_workers_changed(transition: Transition, workers: tuple[tuple[str, int, str], ...]) -> None:
    """Forget verdicts on exited processes, and match recent faults to new ones."""
    state = transition.state
    pids = {pid for _, pid, _ in workers}
    changed_gpus = {
        pci
        for pci in (*state.gpus, *(p for p, _, _ in state.workers))
        if _pids_on(pci, state.workers) != _pids_on(pci, workers)
    }
    judged = {
        name: at
        for name, at in state.judged.items()
        if name.endswith(" at")
        or name in {f"pid {pid}" for pid in pids}
        or (name[:4] == "gpu " and name[4:] not in changed_gpus)
    }
    transition.change(workers=workers, judged=judged)
    for pid in sorted(pids & set(state.strangers)):
        finding_id, at = state.strangers[pid]
        finding = transition.state.open.get(finding_id)
        transition.change(strangers=without(transition.state.strangers, pid))
        if finding is None or transition.state.time - at > UNKNOWN_PID_SECONDS:
            continue
        if finding.fault_class is FaultClass.INFO:
            transition.put(replace(finding, fault_class=FaultClass.APP))
            transition.emit(ev.Worsened(finding.id, FaultClass.INFO))
        judge_app_fault(transition, transition.state.open[finding_id], pid)


def _pids_on(pci: str, workers: tuple[tuple[str, int, str], ...]) -> set[int]:
    return {pid for worker_pci, pid, _ in workers if worker_pci == pci}


def note_burst(transition: Transition, line: KernelLine, at: float, replayed: bool) -> None:
    """Record an application fault; a second one within a day schedules a check for a suspect GPU."""
    pci = line.pci
    if not pci:
        return
    before = tuple(start for start in transition.state.bursts.get(pci, ()) if abs(at - start) <= DAY)
    if any(abs(at - start) <= BURST_SECONDS for start in before):
        return
    starts = (*before, at)[-MAX_NAMES:]
    transition.change(bursts=bounded({**transition.state.bursts, pci: starts}, MAX_GPUS))
    if len(starts) >= 2 and transition.state.runs_checks:
        workers = _pids_on(pci, transition.state.workers) - {0} if line.pid is not None else set()
        check = (transition.state.time + SHARED_FAULT_SECONDS, replayed, tuple(sorted(workers)))
        transition.change(suspects=bounded({**transition.state.suspects, pci: check}, MAX_GPUS))


def _are_unharmed(state: Findings, pci: str, pids: tuple[int, ...]) -> bool:
    """A pid in the log does not tell, because the daemon may know its workers by other pids."""
    running = _pids_on(pci, state.workers)
    return bool(pids) and all(pid in running and f"pid {pid}" not in state.judged for pid in pids)


def check_suspects(transition: Transition) -> None:
    """Open a finding for each due GPU that had two faults which no other GPU shared."""
    for pci, (due, replayed, workers) in tuple(transition.state.suspects.items()):
        if due > transition.state.time:
            continue
        transition.change(suspects=without(transition.state.suspects, pci))
        if _are_unharmed(transition.state, pci, workers):
            continue
        elsewhere = [at for other, starts in transition.state.bursts.items() if other != pci for at in starts]
        unshared = [
            at
            for at in transition.state.bursts.get(pci, ())
            if all(abs(at - other) > BURST_SECONDS for other in elsewhere)
        ]
        if len(unshared) < 2 or transition.state.of(pci, "suspect") is not None:
            continue
        text = f"{len(unshared)} application faults within a day on this GPU only: a canary must pass"
        observation = make_observation(pci, "suspect", FaultClass.DRAIN_RESET, text, max(unshared), replayed=replayed)
        finding, _ = observe(transition, observation)
        require_canary(transition, pci, 2)
        settle_now(transition, finding, text)
