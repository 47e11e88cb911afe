"""The state of a host's GPU findings, and the operations that open, merge and close them.

Invariants: there is one open finding per (GPU, key); a repeat is counted and never lowers its severity; all tables are
bounded, and minor findings are evicted first; `time` never decreases; tables in `Findings` are never mutated.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.sample import GpuSample
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl.domain.ids import base32

MAX_OPEN = 512  # bounds memory and the node's status in a storm of faults; one broken GPU opens far fewer
MAX_CLOSED = 256
MAX_COUNTERS = 4096
MAX_PIDS = 32
MAX_NAMES = 256
MAX_GPUS = 256
MAX_TEXT_LENGTH = 1024  # characters kept of a line
OVERFLOW_KEY = ("", -1)  # the overflow key of the counters
MAX_TIMESTAMP = 1e11  # epoch seconds; later values are invalid
FOLLOW_UP_SECONDS = 60.0  # seconds between a fault and its follow-ups

MeaningOf = Callable[[KernelLine], XidMeaning]


@dataclass(frozen=True, slots=True)
class Pending:
    """A finding that awaits the driver's verdict. `table` is its class without one, `floor` its minimum class.

    `follow`: a verdict of "none" may lower it; `none`: that verdict has arrived. `asks`: when to query again.
    `stopped`: routing was stopped for it.
    """

    finding: str
    table: FaultClass
    follow: bool
    since: float
    due: float
    asks: tuple[float, ...]
    stopped: bool
    floor: FaultClass = FaultClass.IGNORE
    none: bool = False


@dataclass(frozen=True, slots=True)
class Findings:
    """`offset` is epoch time minus `time`. By PCI address: `gpus` (latest sample), `seen` (last response, epoch),
    `bursts` (application fault times) and `needs_canary` (the level that must pass).

    By (pci, check): `bad` (since when, and the value) and `good` (consecutive good samples). `judged`: processes and
    GPUs already judged for an application fault. `strangers`: unknown pids of such faults. `settled_at`: when a finding
    was judged, and its catalogue class. `unresolved`: events whose UUID is not known yet. `suspects`: when a GPU's
    second fault is to be judged, whether it was replayed, and the workers at that fault if it named a process.
    """

    node: str
    boot_id: str
    period: float = 5.0
    time: float = 0.0
    last_now: float | None = None
    offset: float = 0.0
    serial: int = 0
    wake_at: float | None = None
    swept_at: float = 0.0
    open: dict[str, Finding] = field(default_factory=dict)
    closed: tuple[Finding, ...] = ()
    pending: dict[str, Pending] = field(default_factory=dict)
    settled_at: dict[str, tuple[float, FaultClass]] = field(default_factory=dict)
    unresolved: tuple[ev.DeviceEvent, ...] = ()
    gpus: dict[str, GpuSample] = field(default_factory=dict)
    seen: dict[str, float] = field(default_factory=dict)
    uuids: dict[str, str] = field(default_factory=dict)
    bad: dict[tuple[str, str], tuple[float, str]] = field(default_factory=dict)
    good: dict[tuple[str, str], int] = field(default_factory=dict)
    workers: tuple[tuple[str, int, str], ...] = ()
    judged: dict[str, float] = field(default_factory=dict)
    strangers: dict[int, tuple[str, float]] = field(default_factory=dict)
    bursts: dict[str, tuple[float, ...]] = field(default_factory=dict)
    suspects: dict[str, tuple[float, bool, tuple[int, ...]]] = field(default_factory=dict)
    needs_canary: dict[str, int] = field(default_factory=dict)
    canary_asked: dict[str, int] = field(default_factory=dict)
    counters: dict[tuple[str, int], int] = field(default_factory=dict)
    lost_part: tuple[str, float] = ("", 0.0)
    records_lost: int = 0
    warned: dict[str, str] = field(default_factory=dict)
    reader_up: bool = True
    monitor_up: bool = True
    silent: bool = False
    runs_checks: bool = True  # without compute checks, nothing could confirm that a GPU is faulty

    @property
    def epoch(self) -> float:
        return self.time + self.offset

    def of(self, pci: str, key: str) -> Finding | None:
        return next((f for f in self.open.values() if f.pci == pci and f.key == key), None)

    def pcis(self) -> tuple[str, ...]:
        """Return every GPU known from a sample or a worker."""
        return tuple(sorted({*self.gpus, *(pci for pci, _, _ in self.workers if pci)}))


class Transition:
    """A step in progress: the state and the effects so far."""

    def __init__(self, state: Findings, meaning_of: MeaningOf) -> None:
        self.state = state
        self.meaning_of = meaning_of
        self.effects: list[ev.GpuEffect] = []

    def change(self, **fields: Any) -> None:
        self.state = replace(self.state, **fields)

    def emit(self, effect: ev.GpuEffect) -> None:
        if effect not in self.effects:
            self.effects.append(effect)

    def put(self, finding: Finding) -> None:
        self.change(open={**self.state.open, finding.id: finding})

    def warn(self, kind: str, pci: str, message: str) -> None:
        """Emit a warning unless it repeats the last one of this kind for this GPU."""
        name = f"{kind} {pci}"
        if self.state.warned.get(name) == message:
            return
        self.change(warned=bounded({**self.state.warned, name: message}, MAX_NAMES))
        self.emit(ev.Warn(kind, pci, message))

    def unwarn(self, kind: str, pci: str = "") -> None:
        name = f"{kind} {pci}"
        if name in self.state.warned:
            self.change(warned=without(self.state.warned, name))


def bounded[K, V](table: dict[K, V], limit: int) -> dict[K, V]:
    """Drop the oldest entries of `table` in place; pass a copy."""
    while len(table) > limit:
        del table[next(iter(table))]
    return table


def without[K, V](table: dict[K, V], key: K) -> dict[K, V]:
    """Return a copy of `table` that lacks `key`."""
    return {other: value for other, value in table.items() if other != key}


def timestamp_or(at: float, otherwise: float) -> float:
    """Return `at` if it is a plausible timestamp, else `otherwise`."""
    if math.isfinite(at) and 0.0 <= at < MAX_TIMESTAMP:
        return at
    return min(max(otherwise, 0.0), MAX_TIMESTAMP)


def more_severe(first: FaultClass, second: FaultClass) -> FaultClass:
    return first if first.weight >= second.weight else second


def observe(transition: Transition, observation: Finding, *, pid: int | None = None) -> tuple[Finding, bool]:
    """Merge `observation` into the open finding with its GPU and key, or open one; return it and whether it is new.

    Emits `Worsened` if the class rises. If the table is full, the finding may be returned without being stored.
    """
    at = timestamp_or(observation.first_at, transition.state.epoch)
    pids = (pid,) if pid is not None else ()
    evidence = observation.evidence[:MAX_TEXT_LENGTH]
    before = transition.state.of(observation.pci, observation.key)
    if before is None:
        finding = replace(
            observation,
            id=_make_id(transition, at),
            evidence=evidence,
            first_at=at,
            last_at=at,
            boot_id=transition.state.boot_id,
            count=max(1, observation.count),
            pids=pids,
        )
        return finding, _open(transition, finding)
    merged = replace(
        before,
        fault_class=more_severe(before.fault_class, observation.fault_class),
        last_at=max(before.last_at, at),
        count=before.count + max(1, observation.count),
        pids=before.pids if set(pids) <= set(before.pids) else (*before.pids, *pids)[-MAX_PIDS:],
        latest=evidence if evidence != before.evidence else before.latest,
        cause=before.cause or observation.cause,
        caused_by=before.caused_by if before.caused_by is not None else observation.caused_by,
        replayed=before.replayed and observation.replayed,
        lost=before.lost or observation.lost,
        blocks_start=before.blocks_start or observation.blocks_start,
    )
    transition.put(merged)
    if merged.fault_class is not before.fault_class:
        transition.emit(ev.Worsened(merged.id, before.fault_class))
    return merged, False


def make_observation(pci: str, key: str, fault_class: FaultClass, evidence: str, at: float, **fields: Any) -> Finding:
    """Build an observation for `observe`."""
    source = fields.pop("source", Source.KERNEL_LOG)
    return Finding("", pci, key, fault_class, source, evidence, at, at, "", **fields)


def count_xid(transition: Transition, pci: str, number: int, times: int) -> None:
    counters = dict(transition.state.counters)
    name = (pci, number)
    if name not in counters and len(counters) >= MAX_COUNTERS - 1:
        name = OVERFLOW_KEY
    counters[name] = counters.get(name, 0) + max(1, times)
    transition.change(counters=counters)


def move_to_closed(transition: Transition, finding: Finding, why: str) -> Finding:
    """Move a finding to the closed ones and drop its bookkeeping."""
    state = transition.state
    closed = replace(finding, closed_at=state.epoch, closed_why=why[:MAX_TEXT_LENGTH], settled=True)
    transition.change(
        open=without(state.open, finding.id),
        pending=without(state.pending, finding.id),
        settled_at=without(state.settled_at, finding.id),
        unresolved=tuple(e for e in state.unresolved if finding.pci or f"xid-{e.xid}" != finding.key),
        closed=(*state.closed, closed)[-MAX_CLOSED:],
    )
    transition.emit(ev.Closed(finding.id, why[:MAX_TEXT_LENGTH]))
    return closed


def _make_id(transition: Transition, at: float) -> str:
    """Make a finding id that sorts by time; the serial breaks ties."""
    transition.change(serial=transition.state.serial + 1)
    return f"gpu-{base32(int(at * 1000).to_bytes(8, 'big')[2:], 10)}-{transition.state.serial}"


def _open(transition: Transition, finding: Finding) -> bool:
    state = transition.state
    if len(state.open) >= MAX_OPEN:
        minor = [f for f in (*state.open.values(), finding) if not _is_severe(f)]
        if not minor:
            transition.warn("too-many-findings", "", f"{MAX_OPEN} severe findings are open: {finding.key} is dropped")
            return False
        evicted = min(minor, key=lambda f: (f.fault_class.weight, f.last_at))
        if evicted is finding:
            transition.warn("too-many-findings", "", f"{MAX_OPEN} findings are open: minor ones are dropped")
            return False
        move_to_closed(transition, evicted, f"more than {MAX_OPEN} findings are open")
    transition.put(finding)
    transition.emit(ev.Opened(finding.id, finding.replayed))
    return True


def _is_severe(finding: Finding) -> bool:
    return finding.fault_class.holds or finding.blocks_start or not finding.settled
