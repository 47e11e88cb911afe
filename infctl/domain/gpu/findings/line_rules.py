"""Rules that turn kernel log lines and NVML events into findings.

Invariants: anything that may be worse than an application fault stops routing in the same step; a follow-up (Xid 45, or
a line that names its cause) never changes a GPU's state; an unknown Xid is recorded with a warning; a fault without a
GPU is recorded for the node and all GPUs are sampled. Replayed lines open findings quietly.
"""

from dataclasses import replace

from infctl.domain.causes import SOFTWARE_XIDS
from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.app_rules import class_for, judge_app_fault, note_burst
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import (
    FOLLOW_UP_SECONDS,
    MAX_GPUS,
    Transition,
    count_xid,
    make_observation,
    observe,
    timestamp_or,
    without,
)
from infctl.domain.gpu.findings.verdict import await_verdict, close, needs_verdict, record_action, settle_now
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.types import FaultClass, normal_pci
from infctl.domain.gpu.xid.meaning import XidMeaning

XID_GPU_LOST = 79  # Xid: the GPU fell off the bus
XID_RECOVERY_ACTION = 154  # Xid: the driver's recovery action changed
NOT_AN_XID = 999  # NVML's value for an unknown Xid
XID_EVENT = 0x8
RESAMPLE_EVENTS = frozenset({0x2, 0x400, 0x800, 0x1000, 0x2000, 0x4000, 0x8000})
SAME_FAULT_SECONDS = 10.0  # seconds between the line and the event of one fault
JOIN_SECONDS = 5.0  # seconds between the parts of one record


def on_line(transition: Transition, event: ev.LineSeen) -> None:
    line = replace(event.line, pci=_resolve_pci(transition, event.line.pci, event.line.uuid))
    event = replace(event, line=line, at=timestamp_or(event.at, transition.state.epoch), count=max(1, event.count))
    match line.kind:
        case LineKind.XID | LineKind.SXID:
            _on_xid_line(transition, event)
        case LineKind.GPU_LOST:
            part_pci, part_at = transition.state.lost_part
            pci = line.pci
            if not pci and transition.state.time - part_at <= JOIN_SECONDS:
                pci = part_pci
            on_gpu_lost(
                transition, pci, line.text, event.at, Source.KERNEL_LOG, replayed=event.replayed, times=event.count
            )
        case LineKind.LOST_PART1:
            transition.change(lost_part=(line.pci, transition.state.time))
            transition.emit(ev.Ask((line.pci,) if line.pci else ()))
        case LineKind.INIT_FAIL:
            _on_severe_line(transition, event, "init-failed", FaultClass.RESET, follow=False)
        case LineKind.RESET_HINT if line.pci:
            _on_severe_line(transition, event, "reset-required", FaultClass.RESET, follow=True)
        case LineKind.RESET_HINT:
            _record_line(transition, event, "reset-required", FaultClass.INFO)
            transition.emit(ev.Ask())
        case LineKind.NVLINK_HINT:
            _record_line(transition, event, "nvlink", FaultClass.INFO)
        case LineKind.API_MISMATCH:
            fields = {"driver_owned": True, "blocks_start": True, "replayed": event.replayed, "count": event.count}
            observe(
                transition, make_observation("", "driver-mismatch", FaultClass.UNKNOWN, line.text, event.at, **fields)
            )
            transition.emit(ev.Ask())
        case LineKind.UUID_MAP:
            learn_uuid(transition, line.uuid, line.pci)
        case LineKind.SUPPRESSED:
            transition.change(records_lost=transition.state.records_lost + event.count)
            transition.emit(ev.Ask())
        case LineKind.USER_INJECTED:
            transition.warn(
                "user-injected", "", "a process on this host is writing kernel log lines that imitate the driver's"
            )


def _resolve_pci(transition: Transition, pci: str, uuid: str) -> str:
    return normal_pci(pci) or transition.state.uuids.get(uuid.lower(), "")


def learn_uuid(transition: Transition, uuid: str, pci: str) -> None:
    if uuid and pci and transition.state.uuids.get(uuid.lower()) != pci:
        other_uuids = {
            name: address for name, address in transition.state.uuids.items() if address != pci and name != uuid.lower()
        }
        while len(other_uuids) >= 256:
            del other_uuids[next(iter(other_uuids))]
        transition.change(uuids={**other_uuids, uuid.lower(): pci})


def _on_xid_line(transition: Transition, event: ev.LineSeen) -> None:
    line = event.line
    switch = line.kind is LineKind.SXID
    if line.xid is not None and (not switch or line.severity is not Severity.DETAIL):
        count_xid(transition, "" if switch else line.pci, line.xid, event.count)
    if switch and (line.severity is Severity.DETAIL or line.xid is None):
        return
    if not switch and (line.action is not None or line.xid == XID_RECOVERY_ACTION):
        _on_action_line(transition, event)
        return
    meaning = transition.meaning_of(line)
    key = f"{'sxid' if switch else 'xid'}-{'unknown' if line.xid is None else line.xid}"
    if switch:  # the address is the switch's, which serves all GPUs of the node
        event = replace(event, line=replace(line, pci=""))
    _apply_meaning(transition, event, key, meaning, switch)


def _apply_meaning(transition: Transition, event: ev.LineSeen, key: str, meaning: XidMeaning, switch: bool) -> None:
    line = event.line
    fault_class = meaning.fault_class
    if meaning.derived or line.caused_by is not None:
        _record_follow_up(transition, event, key)
        return
    if fault_class is FaultClass.IGNORE:
        return
    is_first = transition.state.of(line.pci, key) is None
    if fault_class.kills and line.xid == XID_GPU_LOST and not switch:
        on_gpu_lost(
            transition,
            line.pci,
            line.text,
            event.at,
            Source.KERNEL_LOG,
            key=key,
            replayed=event.replayed,
            times=event.count,
            pid=line.pid,
        )
    elif fault_class.weight > FaultClass.APP.weight or meaning.follow_driver:
        if line.pci or switch:
            _on_severe_line(transition, event, key, fault_class, follow=meaning.follow_driver)
        else:
            _on_unidentified_gpu(transition, event, key)
    elif fault_class is FaultClass.APP:
        finding = _record_line(transition, event, key, class_for(transition, line.pid))
        if not event.replayed:
            judge_app_fault(transition, finding, line.pid)
    else:
        _record_line(transition, event, key, fault_class)
        if fault_class is FaultClass.UNKNOWN:
            transition.emit(ev.Ask((line.pci,) if line.pci else ()))
    if fault_class is FaultClass.UNKNOWN and is_first:  # warn once, even if the text varies
        transition.warn("unknown-fault", line.pci, f"{key} is not in the catalogue: {line.text[:160]}")
    if not switch and line.xid in SOFTWARE_XIDS:
        note_burst(transition, line, event.at, event.replayed)


def _record_line(
    transition: Transition, event: ev.LineSeen, key: str, fault_class: FaultClass, cause: str = ""
) -> Finding:
    line = event.line
    observation = make_observation(
        line.pci,
        key,
        fault_class,
        line.text,
        event.at,
        count=event.count,
        cause=cause,
        caused_by=line.caused_by,
        replayed=event.replayed,
    )
    finding, is_new = observe(transition, observation, pid=line.pid)
    if is_new and not cause and fault_class is not FaultClass.INFO:
        _link_follow_ups(transition, finding)
    return finding


def _on_severe_line(
    transition: Transition, event: ev.LineSeen, key: str, catalogue_class: FaultClass, *, follow: bool
) -> None:
    """Handle a line that may be fatal: stop routing now and wait for the driver's verdict."""
    line = event.line
    before = transition.state.of(line.pci, key)
    is_undecided = needs_verdict(transition, line.pci, key, catalogue_class)
    fields = {"count": event.count, "replayed": event.replayed, "driver_owned": follow}
    fault_class = catalogue_class if is_undecided else FaultClass.IGNORE
    finding, is_new = observe(
        transition, make_observation(line.pci, key, fault_class, line.text, event.at, **fields), pid=line.pid
    )
    if is_undecided:
        floor = before.fault_class if before is not None and before.settled else FaultClass.IGNORE
        await_verdict(transition, finding, catalogue_class, follow=follow, floor=floor)
    if is_new:
        _link_follow_ups(transition, finding)


def on_gpu_lost(
    transition: Transition,
    pci: str,
    text: str,
    at: float,
    source: Source,
    key: str = "lost",
    replayed: bool = False,
    times: int = 1,
    pid: int | None = None,
) -> None:
    """Handle a lost GPU: judge immediately, since the driver cannot report on it."""
    if not pci:
        line = KernelLine(LineKind.GPU_LOST, text=text)
        _on_unidentified_gpu(transition, ev.LineSeen(line, at, times, replayed=replayed), key)
        return
    if key == "lost":
        key = next((f.key for f in transition.state.open.values() if f.pci == pci and f.lost), key)
    before = transition.state.of(pci, key)
    fields = {"count": times, "replayed": replayed, "lost": True, "source": source}
    finding, is_new = observe(transition, make_observation(pci, key, FaultClass.REBOOT, text, at, **fields), pid=pid)
    if is_new:
        _link_follow_ups(transition, finding)
    if replayed:
        if is_new:  # it may be back by now; the next sample decides
            await_verdict(transition, finding, FaultClass.REBOOT, follow=True)
    elif before is None or not before.settled or not before.lost or not before.fault_class.kills:
        settle_now(transition, finding, "the GPU is lost")


def _on_unidentified_gpu(transition: Transition, event: ev.LineSeen, key: str) -> None:
    """Record a severe fault of an unidentified GPU for the node, block starts, and sample all GPUs."""
    text = f"{key} on an unidentified GPU: {event.line.text}"
    fields = {"count": event.count, "replayed": event.replayed, "blocks_start": True}
    _, is_new = observe(
        transition, make_observation("", key, FaultClass.UNKNOWN, text, event.at, **fields), pid=event.line.pid
    )
    if is_new:
        transition.warn("gpu-not-named", "", text[:240])
    transition.emit(ev.Ask())


def _on_action_line(transition: Transition, event: ev.LineSeen) -> None:
    line = event.line
    if line.action is None or not line.pci:
        transition.emit(ev.Ask((line.pci,) if line.pci else ()))
        return
    action = line.action[1]
    if action:
        transition.change(
            bad={**transition.state.bad, (line.pci, "recovery-action"): (transition.state.time, str(action))}
        )
        transition.change(good=without(transition.state.good, (line.pci, "recovery-action")))
        record_action(transition, line.pci, action, event.at, line.text, Source.KERNEL_LOG, event.replayed)
    else:
        on_action_withdrawn(transition, line.pci, "the driver reports that no action is needed any more (Xid 154)")


def on_action_withdrawn(transition: Transition, pci: str, why: str) -> None:
    """Close the driver-owned findings after the driver withdrew its recovery action."""
    transition.change(bad=without(transition.state.bad, (pci, "recovery-action")))
    for finding in tuple(transition.state.open.values()):
        needs_action = finding.fault_class.holds or finding.key == "recovery-action"
        if finding.pci == pci and finding.driver_owned and needs_action and (finding.settled or finding.replayed):
            close(transition, finding, why)


def _record_follow_up(transition: Transition, event: ev.LineSeen, key: str) -> None:
    """Record a follow-up fault and link it to its cause."""
    line = event.line
    others = [f for f in transition.state.open.values() if f.key != key and not f.cause]
    named = [f for f in others if line.caused_by is not None and f.key == f"xid-{line.caused_by}"]
    near = [f for f in others if f.fault_class.holds and abs(f.last_at - event.at) <= FOLLOW_UP_SECONDS]
    cause = max(named or near, key=lambda f: (f.pci == line.pci, f.last_at), default=None)
    _record_line(transition, event, key, FaultClass.INFO, "" if cause is None else cause.id)


def _link_follow_ups(transition: Transition, cause: Finding) -> None:
    """Link follow-up faults that were logged before their cause."""
    for finding in tuple(transition.state.open.values()):
        if finding.cause or finding.id == cause.id or finding.fault_class is not FaultClass.INFO:
            continue
        named = finding.caused_by is not None and cause.key == f"xid-{finding.caused_by}"
        may_follow = finding.key == "xid-45" and finding.caused_by is None and cause.fault_class.holds
        if named or (may_follow and abs(finding.last_at - cause.first_at) <= FOLLOW_UP_SECONDS):
            transition.put(replace(finding, cause=cause.id))


def on_device_event(transition: Transition, event: ev.DeviceEvent) -> None:
    """Handle an NVML event, which confirms a kernel log line or replaces a missing one."""
    pci = _resolve_pci(transition, event.pci, event.uuid)
    resample = ev.Ask((pci,) if pci else ())
    if event.kind != XID_EVENT or event.xid is None or event.xid in (NOT_AN_XID, 0):
        if event.kind == XID_EVENT or event.kind in RESAMPLE_EVENTS:
            transition.emit(resample)
        return
    if not pci and event.uuid:
        _keep_unresolved(transition, event)
    at = timestamp_or(event.at, transition.state.epoch)
    existing = transition.state.of(pci, f"xid-{event.xid}")
    if existing is not None and abs(at - existing.last_at) <= SAME_FAULT_SECONDS:
        return
    if event.xid == XID_RECOVERY_ACTION:
        transition.emit(resample)
        return
    line = KernelLine(LineKind.XID, pci, event.xid, f"NVML event: Xid {event.xid}", gi=event.gi, ci=event.ci)
    _apply_meaning(transition, ev.LineSeen(line, at), f"xid-{event.xid}", transition.meaning_of(line), switch=False)
    if not transition.state.reader_up:
        count_xid(transition, pci, event.xid, 1)


def _keep_unresolved(transition: Transition, event: ev.DeviceEvent) -> None:
    """Keep the event until a sample resolves its UUID."""
    others = transition.state.unresolved
    if all((event.uuid, event.xid) != (other.uuid, other.xid) for other in others):
        transition.change(unresolved=(*others, event)[-MAX_GPUS:])
