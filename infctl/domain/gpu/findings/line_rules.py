"""Rules that turn kernel log lines and NVML events into findings.

Invariants: anything that may be worse than an application fault stops routing in the same step; a follow-up (Xid 45, or
a line that names its cause) never changes a GPU's state; an unknown Xid is recorded with a warning; a fault without a
GPU is recorded for the node and all GPUs are sampled. Replayed lines open findings quietly.
"""

from __future__ import annotations

from dataclasses import replace

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.app_rules import SUSPECTING, app_fault, class_for, note_burst
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import BESIDE, MOST_GPUS, Transition, count, finding, observe, timestamp_or
from infctl.domain.gpu.findings.verdict import alarm, certain, close, needs_verdict, record_action
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.types import FaultClass, normal_pci
from infctl.domain.gpu.xid.meaning import XidMeaning

GONE = 79  # Xid: the GPU fell off the bus
VERDICT = 154  # Xid: the driver's recovery action changed
NOT_AN_XID = 999  # NVML's value for an unknown Xid
XID_EVENT = 0x8
LOOK_EVENTS = frozenset({0x2, 0x400, 0x800, 0x1000, 0x2000, 0x4000, 0x8000})
SAME = 10.0  # seconds between the line and the event of one fault
JOIN = 5.0  # seconds between the parts of one record


def line_seen(turn: Transition, seen: ev.LineSeen) -> None:
    line = replace(seen.line, pci=_place(turn, seen.line.pci, seen.line.uuid))
    seen = replace(seen, line=line, at=timestamp_or(seen.at, turn.state.epoch), count=max(1, seen.count))
    match line.kind:
        case LineKind.XID | LineKind.SXID:
            _numbered(turn, seen)
        case LineKind.GPU_LOST:
            part, when = turn.state.lost_part
            pci = line.pci or (part if part and turn.state.time - when <= JOIN else "")
            gone(turn, pci, line.text, seen.at, Source.KERNEL_LOG, replayed=seen.replayed, times=seen.count)
        case LineKind.LOST_PART1:
            turn.change(lost_part=(line.pci, turn.state.time))
            turn.emit(ev.Ask((line.pci,) if line.pci else ()))
        case LineKind.INIT_FAIL:
            _heavy(turn, seen, "init-failed", FaultClass.RESET, follow=False)
        case LineKind.RESET_HINT if line.pci:
            _heavy(turn, seen, "reset-required", FaultClass.RESET, follow=True)
        case LineKind.RESET_HINT:
            _note(turn, seen, "reset-required", FaultClass.INFO)
            turn.emit(ev.Ask())
        case LineKind.NVLINK_HINT:
            _note(turn, seen, "nvlink", FaultClass.INFO)
        case LineKind.API_MISMATCH:
            more = {"driver_owned": True, "blocks_start": True, "replayed": seen.replayed, "count": seen.count}
            observe(turn, finding("", "driver-mismatch", FaultClass.UNKNOWN, line.text, seen.at, **more))
            turn.emit(ev.Ask())
        case LineKind.UUID_MAP:
            learn_uuid(turn, line.uuid, line.pci)
        case LineKind.SUPPRESSED:
            turn.change(records_lost=turn.state.records_lost + seen.count)
            turn.emit(ev.Ask())
        case LineKind.USER_INJECTED:
            turn.warn(
                "user-injected", "", "a process on this host is writing kernel log lines that imitate the driver's"
            )


def _place(turn: Transition, pci: str, uuid: str) -> str:
    return normal_pci(pci) or turn.state.uuids.get(uuid.lower(), "")


def learn_uuid(turn: Transition, uuid: str, pci: str) -> None:
    if uuid and pci and turn.state.uuids.get(uuid.lower()) != pci:
        known = {name: place for name, place in turn.state.uuids.items() if place != pci and name != uuid.lower()}
        while len(known) >= 256:
            del known[next(iter(known))]
        turn.change(uuids={**known, uuid.lower(): pci})


def _numbered(turn: Transition, seen: ev.LineSeen) -> None:
    line = seen.line
    switch = line.kind is LineKind.SXID
    if line.xid is not None and (not switch or line.severity is not Severity.DETAIL):
        count(turn, "" if switch else line.pci, line.xid, seen.count)
    if switch and (line.severity is Severity.DETAIL or line.xid is None):
        return
    if not switch and (line.action is not None or line.xid == VERDICT):
        _driver_line(turn, seen)
        return
    meaning = turn.meaning_of(line)
    key = f"{'sxid' if switch else 'xid'}-{'unknown' if line.xid is None else line.xid}"
    if switch:  # the address is the switch's, which serves all GPUs of the node
        seen = replace(seen, line=replace(line, pci=""))
    _known(turn, seen, key, meaning, switch)


def _known(turn: Transition, seen: ev.LineSeen, key: str, meaning: XidMeaning, switch: bool) -> None:
    line = seen.line
    wanted = meaning.fault_class
    if meaning.derived or line.caused_by is not None:
        _follow_up(turn, seen, key)
        return
    if wanted is FaultClass.IGNORE:
        return
    first = turn.state.of(line.pci, key) is None
    if wanted.kills and line.xid == GONE and not switch:
        gone(turn, line.pci, line.text, seen.at, Source.KERNEL_LOG, key, seen.replayed, seen.count, line.pid)
    elif wanted.weight > FaultClass.APP.weight or meaning.follow_driver:
        if line.pci or switch:
            _heavy(turn, seen, key, wanted, follow=meaning.follow_driver)
        else:
            _nowhere(turn, seen, key)
    elif wanted is FaultClass.APP:
        one = _note(turn, seen, key, class_for(turn, line.pid))
        if not seen.replayed:
            app_fault(turn, one, line.pid)
    else:
        _note(turn, seen, key, wanted)
        if wanted is FaultClass.UNKNOWN:
            turn.emit(ev.Ask((line.pci,) if line.pci else ()))
    if wanted is FaultClass.UNKNOWN and first:  # warn once, even if the text varies
        turn.warn("unknown-fault", line.pci, f"{key} is not in the catalogue: {line.text[:160]}")
    if not switch and line.xid in SUSPECTING:
        note_burst(turn, line.pci, seen.at, seen.replayed)


def _note(turn: Transition, seen: ev.LineSeen, key: str, fault_class: FaultClass, cause: str = "") -> Finding:
    line = seen.line
    wanted = finding(
        line.pci,
        key,
        fault_class,
        line.text,
        seen.at,
        count=seen.count,
        cause=cause,
        caused_by=line.caused_by,
        replayed=seen.replayed,
    )
    one, new = observe(turn, wanted, pid=line.pid)
    if new and not cause and fault_class is not FaultClass.INFO:
        _claim(turn, one)
    return one


def _heavy(turn: Transition, seen: ev.LineSeen, key: str, table: FaultClass, *, follow: bool) -> None:
    """Handle a line that may be fatal: stop routing now and wait for the driver's verdict."""
    line = seen.line
    before = turn.state.of(line.pci, key)
    news = needs_verdict(turn, line.pci, key, table)
    more = {"count": seen.count, "replayed": seen.replayed, "driver_owned": follow}
    wanted = table if news else FaultClass.IGNORE
    one, new = observe(turn, finding(line.pci, key, wanted, line.text, seen.at, **more), pid=line.pid)
    if news:
        floor = before.fault_class if before is not None and before.settled else FaultClass.IGNORE
        alarm(turn, one, table, follow=follow, floor=floor)
    if new:
        _claim(turn, one)


def gone(
    turn: Transition,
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
        _nowhere(turn, ev.LineSeen(line, at, times, replayed=replayed), key)
        return
    if key == "lost":
        key = next((f.key for f in turn.state.open.values() if f.pci == pci and f.lost), key)
    before = turn.state.of(pci, key)
    more = {"count": times, "replayed": replayed, "lost": True, "source": source}
    one, new = observe(turn, finding(pci, key, FaultClass.REBOOT, text, at, **more), pid=pid)
    if new:
        _claim(turn, one)
    if replayed:
        if new:  # it may be back by now; the next sample decides
            alarm(turn, one, FaultClass.REBOOT, follow=True)
    elif before is None or not before.settled or not before.lost or not before.fault_class.kills:
        certain(turn, one, "the GPU is lost")


def _nowhere(turn: Transition, seen: ev.LineSeen, key: str) -> None:
    """Record a severe fault of an unidentified GPU for the node, block starts, and sample all GPUs."""
    text = f"{key} on an unidentified GPU: {seen.line.text}"
    more = {"count": seen.count, "replayed": seen.replayed, "blocks_start": True}
    _, new = observe(turn, finding("", key, FaultClass.UNKNOWN, text, seen.at, **more), pid=seen.line.pid)
    if new:
        turn.warn("gpu-not-named", "", text[:240])
    turn.emit(ev.Ask())


def _driver_line(turn: Transition, seen: ev.LineSeen) -> None:
    line = seen.line
    if line.action is None or not line.pci:
        turn.emit(ev.Ask((line.pci,) if line.pci else ()))
        return
    action = line.action[1]
    if action:
        turn.change(bad={**turn.state.bad, (line.pci, "recovery-action"): (turn.state.time, str(action))})
        turn.change(good={k: v for k, v in turn.state.good.items() if k != (line.pci, "recovery-action")})
        record_action(turn, line.pci, action, seen.at, line.text, Source.KERNEL_LOG, seen.replayed)
    else:
        content(turn, line.pci, "the driver reports that no action is needed any more (Xid 154)")


def content(turn: Transition, pci: str, why: str) -> None:
    """Close the driver-owned findings after the driver withdrew its recovery action."""
    turn.change(bad={k: v for k, v in turn.state.bad.items() if k != (pci, "recovery-action")})
    for one in tuple(turn.state.open.values()):
        own = one.fault_class.holds or one.key == "recovery-action"
        if one.pci == pci and one.driver_owned and own and (one.settled or one.replayed):
            close(turn, one, why)


def _follow_up(turn: Transition, seen: ev.LineSeen, key: str) -> None:
    """Record a follow-up fault and link it to its cause."""
    line = seen.line
    others = [f for f in turn.state.open.values() if f.key != key and not f.cause]
    named = [f for f in others if line.caused_by is not None and f.key == f"xid-{line.caused_by}"]
    near = [f for f in others if f.fault_class.holds and abs(f.last_at - seen.at) <= BESIDE]
    found = max(named or near, key=lambda f: (f.pci == line.pci, f.last_at), default=None)
    _note(turn, seen, key, FaultClass.INFO, "" if found is None else found.id)


def _claim(turn: Transition, cause: Finding) -> None:
    """Link follow-up faults that were logged before their cause."""
    for one in tuple(turn.state.open.values()):
        if one.cause or one.id == cause.id or one.fault_class is not FaultClass.INFO:
            continue
        named = one.caused_by is not None and cause.key == f"xid-{one.caused_by}"
        heavy = one.key == "xid-45" and one.caused_by is None and cause.fault_class.holds
        if named or (heavy and abs(one.last_at - cause.first_at) <= BESIDE):
            turn.put(replace(one, cause=cause.id))


def device_event(turn: Transition, event: ev.DeviceEvent) -> None:
    """Handle an NVML event, which confirms a kernel log line or replaces a missing one."""
    pci = _place(turn, event.pci, event.uuid)
    where = ev.Ask((pci,) if pci else ())
    if event.kind != XID_EVENT or event.xid is None or event.xid in (NOT_AN_XID, 0):
        if event.kind == XID_EVENT or event.kind in LOOK_EVENTS:
            turn.emit(where)
        return
    if not pci and event.uuid:
        _remember(turn, event)
    at = timestamp_or(event.at, turn.state.epoch)
    same = turn.state.of(pci, f"xid-{event.xid}")
    if same is not None and abs(at - same.last_at) <= SAME:
        return
    if event.xid == VERDICT:
        turn.emit(where)
        return
    line = KernelLine(LineKind.XID, pci, event.xid, f"NVML event: Xid {event.xid}", gi=event.gi, ci=event.ci)
    _known(turn, ev.LineSeen(line, at), f"xid-{event.xid}", turn.meaning_of(line), switch=False)
    if not turn.state.reader_up:
        count(turn, pci, event.xid, 1)


def _remember(turn: Transition, event: ev.DeviceEvent) -> None:
    """Keep the event until a sample resolves its UUID."""
    others = turn.state.unresolved
    if all((event.uuid, event.xid) != (one.uuid, one.xid) for one in others):
        turn.change(unresolved=(*others, event)[-MOST_GPUS:])
