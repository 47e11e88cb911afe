"""Settles severe findings: each waits up to two seconds for the driver's recovery action.

Invariants: routing stops in the step that sees the fault; kills and holds wait for the driver's verdict or the
deadline; every `StopRouting` is followed by a `Judge`; "none" lowers only classes that the catalogue leaves to the
driver, and never below a class already settled. Releasing a held GPU requires a canary.
"""

from collections.abc import Callable
from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import (
    FOLLOW_UP_SECONDS,
    MAX_GPUS,
    Pending,
    Transition,
    bounded,
    make_observation,
    more_severe,
    move_to_closed,
    observe,
    without,
)
from infctl.domain.gpu.types import FaultClass, class_of_action

VERDICT_WAIT_SECONDS = 1.8  # so that the verdict is in within two
QUERY_DELAYS = (0.5, 1.4)  # seconds after the fault
QUIET_SECONDS = 30.0  # seconds before a finding that proved minor may stop routing again
MIN_VERDICT_DELAY = 0.4  # a "none" read sooner than this after the fault is ignored
CONTAINMENT_SECONDS = 10.0  # seconds between Xid 48 and the 94 or 95 that classifies it
_NVLINK = {f"xid-{number}" for number in (74, 137, *range(144, 151))}


def affected_gpus(transition: Transition, finding: Finding) -> tuple[str, ...]:
    """Return the GPUs that a finding affects."""
    return (finding.pci,) if finding.pci else transition.state.pcis()


def needs_verdict(transition: Transition, pci: str, key: str, catalogue_class: FaultClass) -> bool:
    """Check whether a line of this class needs a new verdict or repeats a settled one."""
    state = transition.state
    before = state.of(pci, key)
    if before is None or before.id in state.pending:
        return True
    at, judged = state.settled_at.get(before.id, (-QUIET_SECONDS, FaultClass.IGNORE))
    if before.fault_class.weight >= catalogue_class.weight:
        return False
    return catalogue_class.weight > judged.weight or (state.time - at >= QUIET_SECONDS and not before.fault_class.holds)


def await_verdict(
    transition: Transition,
    finding: Finding,
    catalogue_class: FaultClass,
    *,
    follow: bool,
    floor: FaultClass = FaultClass.IGNORE,
) -> None:
    """Stop routing and wait for the driver; call only if `needs_verdict`. `floor` is the class before this line."""
    state = transition.state
    if finding.id not in state.open:
        return
    waiting = state.pending.get(finding.id)
    if waiting is not None:
        worst_class = more_severe(waiting.table, catalogue_class)
        follows = waiting.follow if worst_class is waiting.table else follow
        pending = replace(waiting, table=worst_class, follow=follows, stopped=waiting.stopped or not finding.replayed)
    else:
        pending = Pending(
            finding.id,
            catalogue_class,
            follow,
            since=state.time,
            due=state.time + VERDICT_WAIT_SECONDS,
            asks=tuple(state.time + after for after in QUERY_DELAYS),
            stopped=not finding.replayed,
            floor=floor if floor.holds else FaultClass.IGNORE,
        )
        transition.put(replace(finding, settled=False))
        transition.emit(ev.Ask(() if finding.replayed or not finding.pci else (finding.pci,)))
    transition.change(pending={**transition.state.pending, finding.id: pending})
    was_stopped = waiting is not None and waiting.stopped
    if pending.stopped and not was_stopped:
        for pci in affected_gpus(transition, finding):
            transition.emit(ev.StopRouting(pci, finding.id, finding.latest or finding.evidence))


def judge(transition: Transition, finding: Finding, why: str, pids: tuple[int, ...] = ()) -> None:
    """Emit the verdict of a settled finding for each of its GPUs."""
    for pci in affected_gpus(transition, finding):
        transition.emit(ev.Judge(pci, finding.id, finding.fault_class, why, pids, finding.lost))


def settle_now(transition: Transition, finding: Finding, why: str) -> None:
    """Settle a finding without waiting: the driver has already reported, or cannot."""
    state = transition.state
    stored = transition.state.open.get(finding.id)
    if stored is None:
        judge(transition, finding, why)
        return
    settled = replace(stored, settled=True)
    transition.put(settled)
    transition.change(
        pending=without(state.pending, finding.id),
        settled_at={**state.settled_at, finding.id: (state.time, finding.fault_class)},
    )
    if settled.fault_class.holds:
        judge(transition, settled, why)


def settle(transition: Transition, waiting: Pending, verdict: FaultClass | None, why: str) -> None:
    """Settle a pending finding. `verdict` is None if the driver requested nothing or did not respond."""
    state = transition.state
    finding = state.open.get(waiting.finding)
    transition.change(
        pending=without(state.pending, waiting.finding),
        settled_at={**state.settled_at, waiting.finding: (state.time, waiting.table)},
    )
    if finding is None:
        return
    has_action = verdict is not None and verdict.weight > FaultClass.INFO.weight
    if verdict is not None and has_action:
        fault_class = more_severe(verdict, FaultClass.HW) if waiting.table is FaultClass.HW else verdict
    else:
        fault_class = _classify_double_bit_error(transition, finding) or waiting.table
        if waiting.none and waiting.follow:
            fault_class = FaultClass.APP if fault_class is FaultClass.APP else FaultClass.INFO
    fault_class = more_severe(fault_class, waiting.floor)
    owned = finding.driver_owned or waiting.follow or has_action
    settled = replace(
        finding,
        fault_class=fault_class,
        settled=True,
        driver_owned=owned and not finding.lost,
        lost=finding.lost and fault_class.kills,
    )
    transition.put(settled)
    if fault_class.weight > finding.fault_class.weight:
        transition.emit(ev.Worsened(finding.id, finding.fault_class))
    if fault_class.holds:
        judge(transition, settled, why)
    elif waiting.stopped:
        _release_gpus(transition, settled, why)


def _release_gpus(transition: Transition, finding: Finding, why: str) -> None:
    """Release the GPUs unless another finding holds them; restart the named process for an `app` fault."""
    state = transition.state
    guilty = {pid for _, pid, _ in state.workers} & set(finding.pids)
    pids = tuple(sorted(pid for pid in guilty if f"pid {pid}" not in state.judged))
    if finding.fault_class is FaultClass.APP and pids:
        transition.change(judged={**state.judged, **{f"pid {pid}": state.time for pid in pids}})
        judge(transition, finding, why, pids)
        return
    for pci in affected_gpus(transition, finding):
        worst = max(
            (f for f in state.open.values() if f.pci in ("", pci) and f.settled and f.fault_class.holds),
            key=lambda f: f.fault_class.weight,
            default=None,
        )
        fault_class = worst.fault_class if worst else FaultClass.INFO
        transition.emit(ev.Judge(pci, finding.id, fault_class, why, lost=worst is not None and worst.lost))


def _classify_double_bit_error(transition: Transition, finding: Finding) -> FaultClass | None:
    """Classify a double-bit error by the contained (94) or uncontained (95) error next to it."""
    if finding.key != "xid-48":
        return None
    for key, fault_class in (("xid-95", FaultClass.RESET), ("xid-94", FaultClass.APP)):
        other = transition.state.of(finding.pci, key)
        if other is None:
            continue
        seconds_apart = min(abs(other.last_at - finding.last_at), abs(other.first_at - finding.last_at))
        if seconds_apart <= CONTAINMENT_SECONDS:
            return fault_class
    return None


def advance_pending(transition: Transition) -> None:
    """Query the driver again, and settle findings whose deadline has passed."""
    for waiting in tuple(transition.state.pending.values()):
        state = transition.state
        finding = state.open.get(waiting.finding)
        if waiting.due <= state.time and waiting.asks and waiting.follow and not waiting.none:
            # this process was paused and never queried, so the driver has not timed out
            extended = replace(waiting, asks=(), due=state.time + VERDICT_WAIT_SECONDS - QUERY_DELAYS[0])
            transition.change(pending={**state.pending, waiting.finding: extended})
            transition.emit(ev.Ask((finding.pci,) if finding is not None and finding.pci else ()))
        elif waiting.due <= state.time:
            reason = "the driver requests no action" if waiting.none else "the driver did not respond in time"
            if not (waiting.none and waiting.follow):
                reason += ": the catalogue's class applies"
            settle(transition, waiting, None, reason)
        elif waiting.asks and waiting.asks[0] <= state.time:
            later = tuple(at for at in waiting.asks if at > state.time)
            transition.change(pending={**state.pending, waiting.finding: replace(waiting, asks=later)})
            transition.emit(ev.Ask((finding.pci,) if finding is not None and finding.pci else ()))


def record_no_action(transition: Transition, pci: str, began: float) -> None:
    """Record that the driver requested no action in a read that started at `began`."""
    pending = dict(transition.state.pending)
    for name, waiting in transition.state.pending.items():
        if _concerns(transition, waiting, pci) and began - waiting.since >= MIN_VERDICT_DELAY:
            pending[name] = replace(waiting, none=True)
    if pending != transition.state.pending:
        transition.change(pending=pending)


def record_action(
    transition: Transition, pci: str, action: int, at: float, text: str, source: Source, replayed: bool
) -> None:
    """Record a recovery action other than "none": settle the pending findings and keep one open for it."""
    verdict = class_of_action(action)
    why = f"the driver requests recovery action {action}"
    for waiting in tuple(transition.state.pending.values()):
        if _concerns(transition, waiting, pci) and not replayed:
            settle(transition, waiting, verdict, why)
    near = [
        f
        for f in transition.state.open.values()
        if f.pci == pci and abs(f.last_at - at) <= FOLLOW_UP_SECONDS and not f.lost
    ]
    for finding in near:
        is_from_log = finding.settled and finding.key != "recovery-action" and finding.source is Source.KERNEL_LOG
        if is_from_log and finding.fault_class.holds and finding.fault_class.weight >= verdict.weight:
            transition.put(replace(finding, driver_owned=True))
            return
    before = transition.state.of(pci, "recovery-action")
    holding = [f for f in transition.state.open.values() if f.pci == pci and f.fault_class.holds]
    cause = max(holding, key=lambda f: f.last_at).id if holding and before is None else ""
    observation = make_observation(
        pci, "recovery-action", verdict, text, at, source=source, driver_owned=True, replayed=replayed, cause=cause
    )
    finding, is_new = observe(transition, observation)
    if replayed and verdict.holds:
        if is_new or (before is not None and not before.settled):
            await_verdict(transition, finding, verdict, follow=True)
    elif before is None or before.fault_class.weight < verdict.weight or not before.settled:
        settle_now(transition, finding, why)


def _concerns(transition: Transition, waiting: Pending, pci: str) -> bool:
    finding = transition.state.open.get(waiting.finding)
    return finding is not None and finding.pci == pci


def close(transition: Transition, finding: Finding, why: str) -> None:
    """Close a finding: resume routing if it was stopped, and require a canary if it held a GPU."""
    waiting = transition.state.pending.get(finding.id)
    closed = move_to_closed(transition, finding, why)
    if waiting is not None and waiting.stopped:
        _release_gpus(transition, replace(closed, fault_class=FaultClass.INFO, lost=False), why)
    if finding.fault_class.holds and finding.settled:
        level = 3 if finding.key in _NVLINK or finding.key.startswith("sxid-") else 2
        for pci in affected_gpus(transition, finding):
            require_canary(transition, pci, level)


def on_gpu_reset(transition: Transition, pci: str, why: str, cured: Callable[[Finding], bool] = lambda _: True) -> None:
    """Close the findings that a reset `cured`; conditions that persist will be detected again."""
    transition.change(bad={k: v for k, v in transition.state.bad.items() if k[0] != pci})
    transition.change(bursts=without(transition.state.bursts, pci))
    for finding in tuple(transition.state.open.values()):
        if pci and finding.pci == pci and cured(finding):
            close(transition, finding, f"the GPU was reset: {why}" if why else "the GPU was reset")


def require_canary(transition: Transition, pci: str, level: int) -> None:
    needed = max(level, transition.state.needs_canary.get(pci, 0))
    transition.change(needs_canary=bounded({**transition.state.needs_canary, pci: needed}, MAX_GPUS))


def run_canaries(transition: Transition) -> None:
    """Request each due canary once nothing else holds its GPU; request it again after a new hold."""
    if not transition.state.needs_canary and not transition.state.canary_asked:
        return
    holding = {
        f.pci for f in transition.state.open.values() if f.key != "suspect" and (f.fault_class.holds or not f.settled)
    }
    requested = dict(transition.state.canary_asked)
    for pci, level in transition.state.needs_canary.items():
        if holding & {pci, ""}:
            requested.pop(pci, None)
        elif requested.get(pci) != level:
            requested[pci] = level
            transition.emit(ev.RunCanary(pci, level))
    transition.change(
        canary_asked={pci: level for pci, level in requested.items() if pci in transition.state.needs_canary}
    )
