"""Rules that turn NVML samples into findings.

Invariants: each change is acted on once, so a cleared finding stays closed until the value changes; an unknown result
changes nothing; two consecutive "none" actions close driver-owned findings; a GPU missing from the samples eventually
becomes unknown.
"""

from __future__ import annotations

from dataclasses import replace

from infctl.domain.gpu.checks import Check, judge, remember
from infctl.domain.gpu.findings.line_rules import content, device_event, gone, learn_uuid
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import BESIDE, MOST_GPUS, Transition, bounded, finding, observe, timestamp_or
from infctl.domain.gpu.findings.verdict import certain, close, record_action, record_no_action, settle, was_reset
from infctl.domain.gpu.sample import CheckResult, GpuSample, NodeSample
from infctl.domain.gpu.types import FaultClass, normal_pci

LOST, RESET_REQUIRED, MISMATCH = 15, 16, 18  # return codes of NVML
TWICE = 2
_ACTION = "recovery-action"
_FAILED = "init-failed"
_RESET = "reset"  # not a finding: counts consecutive samples that show a reset


def sample_taken(turn: Transition, sample: NodeSample) -> None:
    at = timestamp_or(sample.at, turn.state.epoch)
    turn.change(offset=at - turn.state.time)
    if sample.error:
        _no_library(turn, sample, at)
        return
    answers(turn, "NVML is responding again")
    turn.unwarn("nvml-error")
    _mismatch_over(turn)
    took = max(0.0, min(sample.took_ms, 600_000.0)) / 1000.0 if sample.took_ms == sample.took_ms else 0.0
    troubled = []
    for gpu in sample.gpus[:MOST_GPUS]:
        pci = normal_pci(gpu.pci) or turn.state.uuids.get(gpu.uuid.lower(), "")
        if not pci:
            turn.warn("gpu-without-address", "", f"GPU {gpu.index} has no readable PCI address")
            continue
        if _one(turn, replace(gpu, pci=pci), at, turn.state.time - took):
            troubled.append(pci)
    _named(turn)
    _resolved(turn, {pci: _since(turn, pci) for pci in troubled})
    _missing(turn, sample)


def answers(turn: Transition, why: str) -> None:
    """Record that the driver and the monitor are responding again."""
    silent = turn.state.of("", "driver-silent")
    turn.change(silent=False, monitor_up=True)
    turn.unwarn("monitor-down")
    if silent is not None:
        close(turn, silent, why)


def _no_library(turn: Transition, sample: NodeSample, at: float) -> None:
    turn.change(good={k: v for k, v in turn.state.good.items() if k != ("", "driver-mismatch")})
    text = sample.error_text[:240] or f"NVML return code {sample.error}"
    if sample.error == MISMATCH:
        before = turn.state.of("", "driver-mismatch")
        if before is None:
            more = {"source": Source.NVML, "driver_owned": True, "blocks_start": True}
            observe(turn, finding("", "driver-mismatch", FaultClass.UNKNOWN, text, at, **more))
        return
    turn.warn("nvml-error", "", f"NVML cannot be used ({sample.error}): {text}")


def _mismatch_over(turn: Transition) -> None:
    one = turn.state.of("", "driver-mismatch")
    if one is not None and _again(turn, "", "driver-mismatch") >= TWICE:
        close(turn, one, "library and driver versions match")


def _again(turn: Transition, pci: str, key: str) -> int:
    times = turn.state.good.get((pci, key), 0) + 1
    turn.change(good={**turn.state.good, (pci, key): times})
    return times


def _one(turn: Transition, gpu: GpuSample, at: float, began: float) -> bool:
    """Process one GPU's sample; return whether it could explain a fault of an unidentified GPU."""
    learn_uuid(turn, gpu.uuid, gpu.pci)
    if gpu.error:
        for key in (_ACTION, _RESET, _FAILED):
            _forget(turn, gpu.pci, key)
    if gpu.error not in (0, LOST, RESET_REQUIRED):
        turn.warn("gpu-not-readable", gpu.pci, f"NVML return code {gpu.error}")
        return False
    before = turn.state.gpus.get(gpu.pci)
    turn.unwarn("gpu-not-readable", gpu.pci)
    turn.unwarn("gpu-missing", gpu.pci)
    turn.change(
        gpus=bounded({**turn.state.gpus, gpu.pci: remember(gpu, before)}, MOST_GPUS),
        seen=bounded({**turn.state.seen, gpu.pci: at}, MOST_GPUS),
    )
    if gpu.error == LOST:
        if _edge(turn, gpu.pci, "lost", "lost"):
            gone(turn, gpu.pci, "NVML reports that the GPU is lost", at, Source.NVML)
        return True
    if gpu.error == RESET_REQUIRED:
        if _edge(turn, gpu.pci, "reset-required", "required"):
            _reset_required(turn, gpu.pci, at)
        return True
    _over(turn, gpu.pci, "lost")
    _over(turn, gpu.pci, "reset-required")
    _reset_shows(turn, gpu)
    _started(turn, gpu)
    for check in judge(gpu, before):
        _checked(turn, gpu.pci, check, at)
    return _action(turn, gpu, at, began)


def _reset_required(turn: Transition, pci: str, at: float) -> None:
    text = "NVML reports that the GPU needs a reset"
    for waiting in tuple(turn.state.pending.values()):
        one = turn.state.open.get(waiting.finding)
        if one is not None and one.pci == pci:
            settle(turn, waiting, FaultClass.RESET, text)
    more = {"source": Source.NVML, "driver_owned": True}
    one, _ = observe(turn, finding(pci, "reset-required", FaultClass.RESET, text, at, **more))
    turn.put(replace(one, source=Source.NVML))  # a log line may have opened it
    certain(turn, one, text)


def _reset_shows(turn: Transition, gpu: GpuSample) -> None:
    """Infer a reset when a condition that only a reset clears is gone in two consecutive samples."""
    required = turn.state.of(gpu.pci, "reset-required")
    if not gpu.left_alone and required is not None and required.source is Source.NVML:
        why = "it is responding again"
    elif gpu.rows_pending is False and turn.state.of(gpu.pci, "rows-pending") is not None:
        why = "no row remapping is pending any more"
    elif gpu.retired_pending is False and turn.state.of(gpu.pci, "pages-pending") is not None:
        why = "no page retirement is pending any more"
    else:
        _forget(turn, gpu.pci, _RESET)
        return
    if _again(turn, gpu.pci, _RESET) >= TWICE:
        _forget(turn, gpu.pci, _RESET)
        was_reset(turn, gpu.pci, why, lambda one: one.fault_class not in (FaultClass.HW, FaultClass.REBOOT))


def _started(turn: Transition, gpu: GpuSample) -> None:
    """Close an init failure once the GPU responds: at boot the driver's first attempt can be too early."""
    failed = turn.state.of(gpu.pci, _FAILED)
    if failed is None or not failed.settled or gpu.left_alone:
        _forget(turn, gpu.pci, _FAILED)
    elif _again(turn, gpu.pci, _FAILED) >= TWICE:
        close(turn, failed, "the driver has since initialised it")


def _action(turn: Transition, gpu: GpuSample, at: float, began: float) -> bool:
    action = gpu.recovery_action
    if action is None:
        _forget(turn, gpu.pci, _ACTION)
        return False
    if action == 0:
        record_no_action(turn, gpu.pci, began)
        if _again(turn, gpu.pci, _ACTION) >= TWICE:
            content(turn, gpu.pci, "the driver requested no action in two consecutive samples")
        return False
    _forget(turn, gpu.pci, _ACTION)
    waits = any(turn.state.open[name].pci == gpu.pci for name in turn.state.pending if name in turn.state.open)
    if _edge(turn, gpu.pci, _ACTION, str(action)) or waits:
        text = f"recovery action {action} (NVML field 230)"
        record_action(turn, gpu.pci, action, at, text, Source.NVML, replayed=False)
    return True


def _checked(turn: Transition, pci: str, check: Check, at: float) -> None:
    if check.answer is CheckResult.UNKNOWN:
        return
    name = (pci, check.key)
    state = turn.state
    if check.answer is CheckResult.OK:
        one = state.of(pci, check.key) if name in state.bad or check.fades else None
        _over(turn, pci, check.key)
        if one is not None and name in state.bad:
            turn.put(replace(one, last_at=max(one.last_at, at)))
        if one is not None and check.fades and _again(turn, pci, check.key) >= TWICE:
            close(turn, one, "healthy in two consecutive samples")
        return
    _forget(turn, pci, check.key)
    since, said = state.bad.get(name, (state.time, ""))
    turn.change(bad={**state.bad, name: (since, said or ("said" if state.time - since >= check.hold else ""))})
    if said or state.time - since < check.hold:
        return
    seen = finding(pci, check.key, check.fault_class, check.why, at, source=Source.NVML)
    one, new = observe(turn, replace(seen, blocks_start=check.blocks_start))
    if new and check.fault_class.holds:
        certain(turn, one, check.why)


def _edge(turn: Transition, pci: str, key: str, value: str) -> bool:
    """Record a bad value; return whether it changed."""
    before = turn.state.bad.get((pci, key))
    if before is not None and before[1] == value:
        return False
    turn.change(bad={**turn.state.bad, (pci, key): (turn.state.time, value)})
    return True


def _over(turn: Transition, pci: str, key: str) -> None:
    if (pci, key) in turn.state.bad:
        turn.change(bad={k: v for k, v in turn.state.bad.items() if k != (pci, key)})


def _forget(turn: Transition, pci: str, key: str) -> None:
    if (pci, key) in turn.state.good:
        turn.change(good={k: v for k, v in turn.state.good.items() if k != (pci, key)})


def _named(turn: Transition) -> None:
    """Process the stored events whose UUID has been resolved."""
    state = turn.state
    known = [(event, state.uuids.get(event.uuid.lower(), "")) for event in state.unresolved]
    turn.change(unresolved=tuple(event for event, pci in known if not pci))
    for event, pci in known:
        kept = turn.state.of("", f"xid-{event.xid}")
        if pci and kept is not None and all(event.xid != other.xid for other in turn.state.unresolved):
            close(turn, kept, f"attributed to the GPU at {pci}")
        if pci:
            device_event(turn, replace(event, pci=pci))


def _resolved(turn: Transition, troubled: dict[str, float]) -> None:
    """Attribute node-wide faults to GPUs that have been failing since then, one GPU per fault."""
    for one in tuple(turn.state.open.values()):
        hint = one.key == "reset-required" or (one.blocks_start and (one.key == "lost" or one.key.startswith("xid-")))
        if one.pci or not hint:
            continue
        found = [pci for pci, since in troubled.items() if since >= one.first_at - BESIDE]
        if len(found) >= max(1, sum(one.key == f"xid-{event.xid}" for event in turn.state.unresolved)):
            close(turn, one, f"attributed to the GPU at {', '.join(found)}")


def _since(turn: Transition, pci: str) -> float:
    """Return the epoch time since which the driver has reported this problem, even before a daemon restart."""
    state = turn.state
    own = [one for one in state.open.values() if one.pci == pci and one.fault_class.holds]
    since = []
    for key in ("lost", "reset-required", _ACTION):
        if (pci, key) in state.bad:
            heard = state.bad[pci, key][0] + state.offset
            told = [one.first_at for one in own if _matches(one, key)]
            since.append(min(heard, *told) if told else heard)
    return max(since, default=0.0)


def _matches(one: Finding, key: str) -> bool:
    return one.key == key or (key == "lost" and one.lost) or (key == _ACTION and one.driver_owned)


def _missing(turn: Transition, sample: NodeSample) -> None:
    for pci, at in turn.state.seen.items():
        if turn.state.epoch - at > 3.0 * turn.state.period:
            turn.warn("gpu-missing", pci, "NVML no longer lists the GPU")
