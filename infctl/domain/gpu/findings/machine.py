"""State machine for a host's GPU findings: `step(findings, event, now, meaning_of)`.

    input                                   immediately                    later
    a line that may be worse than `app`     StopRouting, Ask               Judge by the driver's verdict, within 2 s
    a lost GPU                              Judge                          -
    an application fault                    Judge its process              two on one GPU only: a suspect
    a sample: action, rows, ECC, fabric …   Judge, or only record          closes driver-owned findings
    replayed lines                          quiet findings, Ask            Judge what still applies

Invariants: a GPU's state is that of its worst open finding. A severe finding closes only on the driver's verdict, a
reboot, an observed reset or an operator's command (a suspect also by its canary), and a canary must then pass before
the GPU is released. Minor findings expire. No event or clock value raises; a clock that steps back counts as stopped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.events import GpuEffect, GpuEvent
from infctl.domain.gpu.findings.app_rules import check_suspects, workers_changed
from infctl.domain.gpu.findings.line_rules import device_event, line_seen
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.sample_rules import answers, sample_taken
from infctl.domain.gpu.findings.state import MOST_OPEN, Findings, MeaningOf, Transition, finding, observe, timestamp_or
from infctl.domain.gpu.findings.verdict import alarm, certain, close, due, judge, owe_canary, run_canaries, was_reset
from infctl.domain.gpu.types import FaultClass, normal_pci
from infctl.domain.gpu.xid.meaning import XidMeaning

HOUR = 3600.0
DAY = 86400.0
SWEEP = 60.0
SOONEST = 0.01  # seconds: the shortest wake delay
LONGEST_STEP = 1e8  # seconds that can pass between two steps
Step = tuple[Findings, tuple[GpuEffect, ...]]


def restore(
    findings: Iterable[Finding],
    boot_id: str,
    node: str,
    *,
    period: float = 5.0,
    serial: int = 0,
    needs_canary: dict[str, int] | None = None,
) -> Findings:
    """Rebuild the state from stored findings; call `begin` next. `period` is the sample interval in seconds."""
    kept = sorted((f for f in findings if not f.closed_at), key=lambda f: f.fault_class.weight, reverse=True)
    return Findings(
        node=node,
        boot_id=boot_id,
        period=period,
        serial=max(serial, len(kept)),
        open={f.id: f for f in kept[:MOST_OPEN]},
        needs_canary=dict(needs_canary or {}),
    )


def begin(state: Findings, now: float, at: float) -> Step:
    """Take the first step after `restore`; `at` is epoch time.

    Findings from an earlier boot close, unsettled ones wait for the driver again, and those that hold a GPU are judged
    again. Application faults are not acted on twice.
    """
    turn = Transition(_clocked(state, now), _unknown)
    turn.change(offset=timestamp_or(at, 0.0) - turn.state.time)
    for one in tuple(turn.state.open.values()):
        if one.boot_id != state.boot_id:
            close(turn, one, "the host rebooted")
        elif not one.settled:
            alarm(turn, one, one.fault_class, follow=one.driver_owned)
        elif one.fault_class.holds:
            judge(turn, one, "still open after a daemon restart")
    turn.emit(ev.Ask())
    return _ended(turn, woken=False)


def step(state: Findings, event: GpuEvent, now: float, meaning_of: MeaningOf) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    turn = Transition(_clocked(state, now), meaning_of)
    match event:
        case ev.LineSeen():
            line_seen(turn, event)
        case ev.SampleTaken(sample):
            sample_taken(turn, sample)
        case ev.DeviceEvent():
            device_event(turn, event)
        case ev.RecordsLost(count):
            turn.change(records_lost=state.records_lost + max(0, count))
            turn.emit(ev.Ask())
        case ev.ReaderChanged(up, why):
            turn.change(reader_up=up)
            turn.warn("kernel-log", "", "the kernel log is readable" if up else f"the kernel log cannot be read: {why}")
            turn.emit(ev.Ask())
        case ev.MonitorChanged(True, _):
            answers(turn, "NVML is available again")
        case ev.MonitorChanged(_, why):
            turn.change(monitor_up=False)
            turn.warn("monitor-down", "", f"NVML is unavailable: {why}")
        case ev.DriverSilent():
            _silent(turn, event)
        case ev.CanaryEnded():
            _canary(turn, event)
        case ev.GpuReset(pci, why):
            was_reset(turn, _normal(pci), why)
        case ev.FindingCleared():
            _cleared(turn, event)
        case ev.WorkersChanged(workers):
            workers_changed(turn, tuple(workers))
        case ev.Ticked():
            pass
    due(turn)
    check_suspects(turn)
    _sweep(turn)
    return _ended(turn, woken=isinstance(event, ev.Ticked))


def _unknown(line: object) -> XidMeaning:
    return XidMeaning(-1, "", FaultClass.UNKNOWN, origin="unknown")


def _clocked(state: Findings, now: float) -> Findings:
    """Advance the state's clock; a `now` that is earlier or not finite adds nothing."""
    if not math.isfinite(now):
        return state
    passed = 0.0 if state.last_now is None else min(max(0.0, now - state.last_now), LONGEST_STEP)
    return replace(state, time=state.time + passed, last_now=now)


def _normal(pci: str) -> str:
    return normal_pci(pci) or pci


def _silent(turn: Transition, event: ev.DriverSilent) -> None:
    turn.change(silent=True)
    text = f"the driver did not respond within {event.seconds:.0f} s ({event.phase})"
    text += f", blocked in {event.stuck}" if event.stuck else ""
    more = {"source": Source.NVML, "blocks_start": True}
    observe(turn, finding("", "driver-silent", FaultClass.UNKNOWN, text, turn.state.epoch, **more))


def _canary(turn: Transition, event: ev.CanaryEnded) -> None:
    for pci in map(_normal, event.pcis):
        if event.why:
            seen = finding(pci, "canary", FaultClass.HW, event.why, turn.state.epoch, source=Source.CANARY)
            one, new = observe(turn, seen)
            owe_canary(turn, pci, event.level)
            if new:
                certain(turn, one, f"the level {event.level} canary failed: {event.why}")
            continue
        if event.level >= turn.state.needs_canary.get(pci, 0):
            turn.change(needs_canary={k: v for k, v in turn.state.needs_canary.items() if k != pci})
        suspect = turn.state.of(pci, "suspect")
        if suspect is not None and event.level >= 2 and event.tried:
            turn.change(bursts={k: v for k, v in turn.state.bursts.items() if k != pci})
            close(turn, suspect, f"the level {event.level} canary passed")
            turn.change(needs_canary={k: v for k, v in turn.state.needs_canary.items() if k != pci or v > event.level})


def _cleared(turn: Transition, event: ev.FindingCleared) -> None:
    pci = _normal(event.pci)
    ours = [f for f in turn.state.open.values() if f.id == event.finding or (not event.finding and f.pci == pci)]
    for one in ours:
        close(turn, one, f"cleared by {event.actor}: {event.reason}")
    if not ours and not event.finding:
        # only the pending canary holds it
        turn.change(needs_canary={k: v for k, v in turn.state.needs_canary.items() if k != pci})


def _sweep(turn: Transition) -> None:
    """Expire informational findings after an hour without a repeat, and application faults after a day."""
    state = turn.state
    if state.time - state.swept_at < SWEEP:
        return
    turn.change(swept_at=state.time)
    for one in tuple(state.open.values()):
        lasting = {FaultClass.INFO: HOUR, FaultClass.IGNORE: HOUR, FaultClass.APP: DAY}.get(one.fault_class)
        still = (one.pci, one.key) in turn.state.bad or one.blocks_start
        if lasting is None or still or not one.settled or state.epoch - one.last_at < lasting:
            continue
        words = "an hour" if lasting == HOUR else "a day"
        close(turn, one, f"not seen again for {words}")


def _ended(turn: Transition, woken: bool) -> Step:
    """Finish a step: add due canaries, merge the `Ask`s, update the `Wake`, and order the effects by urgency."""
    run_canaries(turn)
    state = turn.state
    times = [w.due for w in state.pending.values()] + [at for w in state.pending.values() for at in w.asks]
    times += [at for at, _ in state.suspects.values()]
    wake_at = min(times, default=None)
    asks = [e for e in turn.effects if isinstance(e, ev.Ask)]
    rest = [e for e in turn.effects if not isinstance(e, ev.Ask | ev.StopRouting)]
    first: list[GpuEffect] = [e for e in turn.effects if isinstance(e, ev.StopRouting)]
    if asks:
        everyone = any(not ask.pcis for ask in asks)
        first.append(ev.Ask(() if everyone else tuple(sorted({pci for ask in asks for pci in ask.pcis}))))
    if wake_at is not None and (woken or wake_at != state.wake_at):
        rest.append(ev.Wake(max(SOONEST, wake_at - state.time)))
    return replace(state, wake_at=wake_at), (*first, *rest)
