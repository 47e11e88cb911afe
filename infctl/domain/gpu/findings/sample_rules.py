"""Rules that turn NVML samples into findings.

Invariants: each change is acted on once, so a cleared finding stays closed until the value changes; an unknown result
changes nothing; two consecutive "none" actions close driver-owned findings; a GPU missing from the samples eventually
becomes unknown.
"""

import math
from dataclasses import replace

from infctl.domain.gpu.checks import Check, fill_missing, judge
from infctl.domain.gpu.findings.line_rules import learn_uuid, on_action_withdrawn, on_device_event, on_gpu_lost
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import (
    FOLLOW_UP_SECONDS,
    MAX_GPUS,
    Transition,
    bounded,
    make_observation,
    observe,
    timestamp_or,
    without,
)
from infctl.domain.gpu.findings.verdict import close, on_gpu_reset, record_action, record_no_action, settle, settle_now
from infctl.domain.gpu.sample import CheckResult, GpuSample, NodeSample
from infctl.domain.gpu.types import FaultClass, normal_pci

# return codes of NVML
LOST = 15
RESET_REQUIRED = 16
MISMATCH = 18

CONFIRMING_SAMPLES = 2  # one may have been taken while the driver's state was changing
_ACTION = "recovery-action"
_INIT_FAILED = "init-failed"
_RESET = "reset"  # not a finding: counts consecutive samples that show a reset


def on_sample(transition: Transition, sample: NodeSample) -> None:
    at = timestamp_or(sample.at, transition.state.epoch)
    transition.change(offset=at - transition.state.time)
    if sample.error:
        _on_nvml_error(transition, sample, at)
        return
    on_driver_responding(transition, "NVML is responding again")
    transition.unwarn("nvml-error")
    _close_version_mismatch(transition)
    took = 0.0 if math.isnan(sample.took_ms) else max(0.0, min(sample.took_ms, 600_000.0)) / 1000.0
    troubled = []
    for gpu in sample.gpus[:MAX_GPUS]:
        pci = normal_pci(gpu.pci) or transition.state.uuids.get(gpu.uuid.lower(), "")
        if not pci:
            transition.warn("gpu-without-address", "", f"GPU {gpu.index} has no readable PCI address")
            continue
        if _on_gpu_sample(transition, replace(gpu, pci=pci), at, transition.state.time - took):
            troubled.append(pci)
    _replay_resolved_events(transition)
    _attribute_node_faults(transition, {pci: _failing_since(transition, pci) for pci in troubled})
    _warn_of_missing_gpus(transition, sample)


def on_driver_responding(transition: Transition, why: str) -> None:
    """Record that the driver and the monitor are responding again."""
    silent = transition.state.of("", "driver-silent")
    transition.change(silent=False, monitor_up=True)
    transition.unwarn("monitor-down")
    if silent is not None:
        close(transition, silent, why)


def _on_nvml_error(transition: Transition, sample: NodeSample, at: float) -> None:
    transition.change(good=without(transition.state.good, ("", "driver-mismatch")))
    text = sample.error_text[:240] or f"NVML return code {sample.error}"
    if sample.error == MISMATCH:
        before = transition.state.of("", "driver-mismatch")
        if before is None:
            fields = {"source": Source.NVML, "driver_owned": True, "blocks_start": True}
            observe(transition, make_observation("", "driver-mismatch", FaultClass.UNKNOWN, text, at, **fields))
        return
    transition.warn("nvml-error", "", f"NVML cannot be used ({sample.error}): {text}")


def _close_version_mismatch(transition: Transition) -> None:
    finding = transition.state.of("", "driver-mismatch")
    if finding is not None and _count_good_sample(transition, "", "driver-mismatch") >= CONFIRMING_SAMPLES:
        close(transition, finding, "library and driver versions match")


def _count_good_sample(transition: Transition, pci: str, key: str) -> int:
    times = transition.state.good.get((pci, key), 0) + 1
    transition.change(good={**transition.state.good, (pci, key): times})
    return times


def _on_gpu_sample(transition: Transition, gpu: GpuSample, at: float, began: float) -> bool:
    """Process one GPU's sample; return whether it could explain a fault of an unidentified GPU."""
    learn_uuid(transition, gpu.uuid, gpu.pci)
    if gpu.error:
        for key in (_ACTION, _RESET, _INIT_FAILED):
            _clear_good(transition, gpu.pci, key)
    if gpu.error not in (0, LOST, RESET_REQUIRED):
        transition.warn("gpu-not-readable", gpu.pci, f"NVML return code {gpu.error}")
        return False
    before = transition.state.gpus.get(gpu.pci)
    transition.unwarn("gpu-not-readable", gpu.pci)
    transition.unwarn("gpu-missing", gpu.pci)
    transition.change(
        gpus=bounded({**transition.state.gpus, gpu.pci: fill_missing(gpu, before)}, MAX_GPUS),
        seen=bounded({**transition.state.seen, gpu.pci: at}, MAX_GPUS),
    )
    if gpu.error == LOST:
        if _record_bad(transition, gpu.pci, "lost", "lost"):
            on_gpu_lost(transition, gpu.pci, "NVML reports that the GPU is lost", at, Source.NVML)
        return True
    if gpu.error == RESET_REQUIRED:
        if _record_bad(transition, gpu.pci, "reset-required", "required"):
            _on_reset_required(transition, gpu.pci, at)
        return True
    _clear_bad(transition, gpu.pci, "lost")
    _clear_bad(transition, gpu.pci, "reset-required")
    _detect_reset(transition, gpu)
    _close_init_failure(transition, gpu)
    for check in judge(gpu, before):
        _apply_check(transition, gpu.pci, check, at)
    return _apply_recovery_action(transition, gpu, at, began)


def _on_reset_required(transition: Transition, pci: str, at: float) -> None:
    text = "NVML reports that the GPU needs a reset"
    for pending in tuple(transition.state.pending.values()):
        finding = transition.state.open.get(pending.finding)
        if finding is not None and finding.pci == pci:
            settle(transition, pending, FaultClass.RESET, text)
    fields = {"source": Source.NVML, "driver_owned": True}
    finding, _ = observe(transition, make_observation(pci, "reset-required", FaultClass.RESET, text, at, **fields))
    transition.put(replace(finding, source=Source.NVML))  # a log line may have opened it
    settle_now(transition, finding, text)


def _detect_reset(transition: Transition, gpu: GpuSample) -> None:
    """Infer a reset when a condition that only a reset clears is gone in two consecutive samples."""
    required = transition.state.of(gpu.pci, "reset-required")
    if not gpu.left_alone and required is not None and required.source is Source.NVML:
        why = "it is responding again"
    elif gpu.rows_pending is False and transition.state.of(gpu.pci, "rows-pending") is not None:
        why = "no row remapping is pending any more"
    elif gpu.retired_pending is False and transition.state.of(gpu.pci, "pages-pending") is not None:
        why = "no page retirement is pending any more"
    else:
        _clear_good(transition, gpu.pci, _RESET)
        return
    if _count_good_sample(transition, gpu.pci, _RESET) >= CONFIRMING_SAMPLES:
        _clear_good(transition, gpu.pci, _RESET)
        on_gpu_reset(
            transition, gpu.pci, why, lambda finding: finding.fault_class not in (FaultClass.HW, FaultClass.REBOOT)
        )


def _close_init_failure(transition: Transition, gpu: GpuSample) -> None:
    """Close an init failure once the GPU responds: at boot the driver's first attempt can be too early."""
    failed = transition.state.of(gpu.pci, _INIT_FAILED)
    if failed is None or not failed.settled or gpu.left_alone:
        _clear_good(transition, gpu.pci, _INIT_FAILED)
    elif _count_good_sample(transition, gpu.pci, _INIT_FAILED) >= CONFIRMING_SAMPLES:
        close(transition, failed, "the driver has since initialised it")


def _apply_recovery_action(transition: Transition, gpu: GpuSample, at: float, began: float) -> bool:
    action = gpu.recovery_action
    if action is None:
        _clear_good(transition, gpu.pci, _ACTION)
        return False
    if action == 0:
        record_no_action(transition, gpu.pci, began)
        if _count_good_sample(transition, gpu.pci, _ACTION) >= CONFIRMING_SAMPLES:
            on_action_withdrawn(transition, gpu.pci, "the driver requested no action in two consecutive samples")
        return False
    _clear_good(transition, gpu.pci, _ACTION)
    has_pending = any(
        transition.state.open[name].pci == gpu.pci for name in transition.state.pending if name in transition.state.open
    )
    if _record_bad(transition, gpu.pci, _ACTION, str(action)) or has_pending:
        text = f"recovery action {action} (NVML field 230)"
        record_action(transition, gpu.pci, action, at, text, Source.NVML, replayed=False)
    return True


def _apply_check(transition: Transition, pci: str, check: Check, at: float) -> None:
    if check.answer is CheckResult.UNKNOWN:
        return
    name = (pci, check.key)
    state = transition.state
    if check.answer is CheckResult.OK:
        finding = state.of(pci, check.key) if name in state.bad or check.fades else None
        _clear_bad(transition, pci, check.key)
        if finding is not None and name in state.bad:
            transition.put(replace(finding, last_at=max(finding.last_at, at)))
        if finding is not None and check.fades and _count_good_sample(transition, pci, check.key) >= CONFIRMING_SAMPLES:
            close(transition, finding, "healthy in two consecutive samples")
        return
    _clear_good(transition, pci, check.key)
    since, reported = state.bad.get(name, (state.time, ""))
    is_due = not reported and state.time - since >= check.hold
    transition.change(bad={**state.bad, name: (since, "reported" if is_due else reported)})
    if not is_due:
        return
    observation = make_observation(pci, check.key, check.fault_class, check.why, at, source=Source.NVML)
    finding, is_new = observe(transition, replace(observation, blocks_start=check.blocks_start))
    if is_new and check.fault_class.holds:
        settle_now(transition, finding, check.why)


def _record_bad(transition: Transition, pci: str, key: str, value: str) -> bool:
    """Record a bad value; return whether it changed."""
    before = transition.state.bad.get((pci, key))
    if before is not None and before[1] == value:
        return False
    transition.change(bad={**transition.state.bad, (pci, key): (transition.state.time, value)})
    return True


def _clear_bad(transition: Transition, pci: str, key: str) -> None:
    if (pci, key) in transition.state.bad:
        transition.change(bad=without(transition.state.bad, (pci, key)))


def _clear_good(transition: Transition, pci: str, key: str) -> None:
    if (pci, key) in transition.state.good:
        transition.change(good=without(transition.state.good, (pci, key)))


def _replay_resolved_events(transition: Transition) -> None:
    """Process the stored events whose UUID has been resolved."""
    state = transition.state
    events = [(event, state.uuids.get(event.uuid.lower(), "")) for event in state.unresolved]
    transition.change(unresolved=tuple(event for event, pci in events if not pci))
    for event, pci in events:
        node_finding = transition.state.of("", f"xid-{event.xid}")
        if pci and node_finding is not None and all(event.xid != other.xid for other in transition.state.unresolved):
            close(transition, node_finding, f"attributed to the GPU at {pci}")
        if pci:
            on_device_event(transition, replace(event, pci=pci))


def _attribute_node_faults(transition: Transition, troubled: dict[str, float]) -> None:
    """Attribute node-wide faults to GPUs that have been failing since then, one GPU per fault."""
    for finding in tuple(transition.state.open.values()):
        is_gpu_fault = finding.key == "lost" or finding.key.startswith("xid-")
        is_attributable = finding.key == "reset-required" or (finding.blocks_start and is_gpu_fault)
        if finding.pci or not is_attributable:
            continue
        pcis = [pci for pci, since in troubled.items() if since >= finding.first_at - FOLLOW_UP_SECONDS]
        if len(pcis) >= max(1, sum(finding.key == f"xid-{event.xid}" for event in transition.state.unresolved)):
            close(transition, finding, f"attributed to the GPU at {', '.join(pcis)}")


def _failing_since(transition: Transition, pci: str) -> float:
    """Return the epoch time since which the driver has reported this problem, even before a daemon restart."""
    state = transition.state
    holding = [finding for finding in state.open.values() if finding.pci == pci and finding.fault_class.holds]
    since = []
    for key in ("lost", "reset-required", _ACTION):
        if (pci, key) in state.bad:
            sampled_at = state.bad[pci, key][0] + state.offset
            opened_at = [finding.first_at for finding in holding if _matches(finding, key)]
            since.append(min([sampled_at, *opened_at]))
    return max(since, default=0.0)


def _matches(finding: Finding, key: str) -> bool:
    return finding.key == key or (key == "lost" and finding.lost) or (key == _ACTION and finding.driver_owned)


def _warn_of_missing_gpus(transition: Transition, sample: NodeSample) -> None:
    for pci, at in transition.state.seen.items():
        if transition.state.epoch - at > 3.0 * transition.state.period:
            transition.warn("gpu-missing", pci, "NVML no longer lists the GPU")
