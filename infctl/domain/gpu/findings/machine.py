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

import math
from collections.abc import Iterable
from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.events import GpuEffect, GpuEvent
from infctl.domain.gpu.findings.app_rules import check_suspects, on_workers_changed
from infctl.domain.gpu.findings.line_rules import on_device_event, on_line
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.sample_rules import on_driver_responding, on_sample
from infctl.domain.gpu.findings.state import (
    MAX_OPEN,
    Findings,
    MeaningOf,
    Transition,
    make_observation,
    observe,
    timestamp_or,
    without,
)
from infctl.domain.gpu.findings.verdict import (
    advance_pending,
    await_verdict,
    close,
    judge,
    on_gpu_reset,
    require_canary,
    run_canaries,
    settle_now,
)
from infctl.domain.gpu.types import FaultClass, normal_pci
from infctl.domain.gpu.xid.meaning import XidMeaning

HOUR = 3600.0
DAY = 86400.0
SWEEP_INTERVAL_SECONDS = 60.0
MIN_WAKE_SECONDS = 0.01  # seconds: the shortest wake delay
MAX_STEP_SECONDS = 1e8  # seconds that can pass between two steps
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
    still_open = sorted((f for f in findings if not f.closed_at), key=lambda f: f.fault_class.weight, reverse=True)
    return Findings(
        node=node,
        boot_id=boot_id,
        period=period,
        serial=max(serial, len(still_open)),
        open={f.id: f for f in still_open[:MAX_OPEN]},
        needs_canary=dict(needs_canary or {}),
    )


def begin(state: Findings, now: float, at: float) -> Step:
    """Take the first step after `restore`; `at` is epoch time.

    Findings from an earlier boot close, unsettled ones wait for the driver again, and those that hold a GPU are judged
    again. Application faults are not acted on twice.
    """
    transition = Transition(_advance_clock(state, now), _unknown_meaning)
    transition.change(offset=timestamp_or(at, 0.0) - transition.state.time)
    for finding in tuple(transition.state.open.values()):
        if finding.boot_id != state.boot_id:
            close(transition, finding, "the host rebooted")
        elif not finding.settled:
            await_verdict(transition, finding, finding.fault_class, follow=finding.driver_owned)
        elif finding.fault_class.holds:
            judge(transition, finding, "still open after a daemon restart")
    transition.emit(ev.Ask())
    return _finish_step(transition, woken=False)


def step(state: Findings, event: GpuEvent, now: float, meaning_of: MeaningOf) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    transition = Transition(_advance_clock(state, now), meaning_of)
    match event:
        case ev.LineSeen():
            on_line(transition, event)
        case ev.SampleTaken(sample):
            on_sample(transition, sample)
        case ev.DeviceEvent():
            on_device_event(transition, event)
        case ev.RecordsLost(count):
            transition.change(records_lost=state.records_lost + max(0, count))
            transition.emit(ev.Ask())
        case ev.ReaderChanged(up, why):
            transition.change(reader_up=up)
            transition.warn(
                "kernel-log", "", "the kernel log is readable" if up else f"the kernel log cannot be read: {why}"
            )
            transition.emit(ev.Ask())
        case ev.MonitorChanged(True, _):
            on_driver_responding(transition, "NVML is available again")
        case ev.MonitorChanged(_, why):
            transition.change(monitor_up=False)
            transition.warn("monitor-down", "", f"NVML is unavailable: {why}")
        case ev.DriverSilent():
            _on_driver_silent(transition, event)
        case ev.CanaryEnded():
            _on_canary_ended(transition, event)
        case ev.GpuReset(pci, why):
            on_gpu_reset(transition, _normalize_pci(pci), why)
        case ev.FindingCleared():
            _on_cleared(transition, event)
        case ev.WorkersChanged(workers):
            on_workers_changed(transition, tuple(workers))
        case ev.Ticked():
            pass
    advance_pending(transition)
    check_suspects(transition)
    _sweep(transition)
    return _finish_step(transition, woken=isinstance(event, ev.Ticked))


def _unknown_meaning(line: object) -> XidMeaning:
    return XidMeaning(-1, "", FaultClass.UNKNOWN, origin="unknown")


def _advance_clock(state: Findings, now: float) -> Findings:
    """Advance the state's clock; a `now` that is earlier or not finite adds nothing."""
    if not math.isfinite(now):
        return state
    elapsed = 0.0 if state.last_now is None else min(max(0.0, now - state.last_now), MAX_STEP_SECONDS)
    return replace(state, time=state.time + elapsed, last_now=now)


def _normalize_pci(pci: str) -> str:
    return normal_pci(pci) or pci


def _on_driver_silent(transition: Transition, event: ev.DriverSilent) -> None:
    transition.change(silent=True)
    text = f"the driver did not respond within {event.seconds:.0f} s ({event.phase})"
    text += f", blocked in {event.stuck}" if event.stuck else ""
    fields = {"source": Source.NVML, "blocks_start": True}
    observe(
        transition, make_observation("", "driver-silent", FaultClass.UNKNOWN, text, transition.state.epoch, **fields)
    )


def _on_canary_ended(transition: Transition, event: ev.CanaryEnded) -> None:
    for pci in map(_normalize_pci, event.pcis):
        if event.why:
            observation = make_observation(
                pci, "canary", FaultClass.HW, event.why, transition.state.epoch, source=Source.CANARY
            )
            finding, is_new = observe(transition, observation)
            require_canary(transition, pci, event.level)
            if is_new:
                settle_now(transition, finding, f"the level {event.level} canary failed: {event.why}")
            continue
        if event.level >= transition.state.needs_canary.get(pci, 0):
            transition.change(needs_canary=without(transition.state.needs_canary, pci))
        suspect = transition.state.of(pci, "suspect")
        if suspect is not None and event.level >= 2:  # application faults alone prove nothing about the hardware
            transition.change(bursts=without(transition.state.bursts, pci))
            close(transition, suspect, f"the level {event.level} canary {'passed' if event.tried else 'cannot run'}")
            transition.change(
                needs_canary={k: v for k, v in transition.state.needs_canary.items() if k != pci or v > event.level}
            )


def _on_cleared(transition: Transition, event: ev.FindingCleared) -> None:
    pci = _normalize_pci(event.pci)
    cleared = [
        f for f in transition.state.open.values() if f.id == event.finding or (not event.finding and f.pci == pci)
    ]
    for finding in cleared:
        close(transition, finding, f"cleared by {event.actor}: {event.reason}")
    if not cleared and not event.finding:
        # only the pending canary holds it
        transition.change(needs_canary=without(transition.state.needs_canary, pci))


def _sweep(transition: Transition) -> None:
    """Expire informational findings after an hour without a repeat, and application faults after a day."""
    state = transition.state
    if state.time - state.swept_at < SWEEP_INTERVAL_SECONDS:
        return
    transition.change(swept_at=state.time)
    for finding in tuple(state.open.values()):
        lifetime = {FaultClass.INFO: HOUR, FaultClass.IGNORE: HOUR, FaultClass.APP: DAY}.get(finding.fault_class)
        if finding.key == "suspect":
            lifetime = HOUR  # no group has come whose interpreter could run its check
        still_applies = (finding.pci, finding.key) in transition.state.bad or finding.blocks_start
        if lifetime is None or still_applies or not finding.settled or state.epoch - finding.last_at < lifetime:
            continue
        duration = "an hour" if lifetime == HOUR else "a day"
        close(transition, finding, f"not seen again for {duration}")


def _finish_step(transition: Transition, woken: bool) -> Step:
    """Finish a step: add due canaries, merge the `Ask`s, update the `Wake`, and order the effects by urgency."""
    run_canaries(transition)
    state = transition.state
    times = [w.due for w in state.pending.values()] + [at for w in state.pending.values() for at in w.asks]
    times += [at for at, _, _ in state.suspects.values()]
    wake_at = min(times, default=None)
    asks = [e for e in transition.effects if isinstance(e, ev.Ask)]
    rest = [e for e in transition.effects if not isinstance(e, ev.Ask | ev.StopRouting)]
    urgent: list[GpuEffect] = [e for e in transition.effects if isinstance(e, ev.StopRouting)]
    if asks:
        asks_all = any(not ask.pcis for ask in asks)
        urgent.append(ev.Ask(() if asks_all else tuple(sorted({pci for ask in asks for pci in ask.pcis}))))
    if wake_at is not None and (woken or wake_at != state.wake_at):
        rest.append(ev.Wake(max(MIN_WAKE_SECONDS, wake_at - state.time)))
    return replace(state, wake_at=wake_at), (*urgent, *rest)
