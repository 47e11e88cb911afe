"""Test driver for the GPU findings state machine: a host with two GPUs and a manual clock."""

from typing import Any

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings import machine
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl.domain.gpu.status import GpuView, state_of, views
from infctl.domain.gpu.types import FaultClass, GpuState
from infctl.domain.gpu.xid.meaning import XidMeaning

A = "00000000:18:00"
B = "00000000:2a:00"
UUIDS = {A: "GPU-aaaa", B: "GPU-bbbb"}
EPOCH = 1_700_000_000.0
_TABLE = {
    13: FaultClass.APP,
    31: FaultClass.APP,
    43: FaultClass.APP,
    63: FaultClass.INFO,
    74: FaultClass.RESET,
    79: FaultClass.REBOOT,
    94: FaultClass.APP,
    95: FaultClass.RESET,
    157: FaultClass.HW,
    12020: FaultClass.REBOOT,
    12028: FaultClass.DRAIN_RESET,
}
_FOLLOWING = {48: FaultClass.DRAIN_RESET, 109: FaultClass.RESET, 119: FaultClass.RESET}
WORKERS = ev.WorkersChanged(((A, 11, "llama"), (B, 12, "llama")))


def meaning_of(line: KernelLine) -> XidMeaning:
    number = -1 if line.xid is None else line.xid
    if number == 149:
        fatal = line.severity is Severity.FATAL
        return XidMeaning(number, "", FaultClass.RESET if fatal else FaultClass.DRAIN_RESET, follow_driver=fatal)
    if number in _FOLLOWING:
        return XidMeaning(number, "", _FOLLOWING[number], follow_driver=True)
    return XidMeaning(number, "", _TABLE.get(number, FaultClass.UNKNOWN), derived=number == 45)


def gpu(pci: str, **fields: Any) -> GpuSample:
    values = {"index": [A, B].index(pci), "uuid": UUIDS[pci], "name": "Test GPU", "recovery_action": 0, **fields}
    return GpuSample(pci=pci, **values)


class Script:
    """`feed` returns the effects of one step; `advance` lets seconds pass and feeds each wake that was asked for."""

    def __init__(self, *stored: Finding, boot: str = "boot-1") -> None:
        self.now = 100.0
        self.state = machine.restore(stored, boot, "node-1")
        self.wake: float | None = None
        self.state, self.begun = machine.begin(self.state, self.now, EPOCH)
        self.all: list[ev.GpuEffect] = []
        self.take(self.begun)

    @property
    def epoch(self) -> float:
        return EPOCH + self.now - 100.0

    def feed(self, event: ev.GpuEvent) -> tuple[ev.GpuEffect, ...]:
        self.state, effects = machine.step(self.state, event, self.now, meaning_of)
        self.take(effects)
        return effects

    def take(self, effects: tuple[ev.GpuEffect, ...]) -> None:
        self.all += effects
        for effect in effects:
            if isinstance(effect, ev.Wake):
                self.wake = self.now + effect.delay

    def advance(self, seconds: float) -> tuple[ev.GpuEffect, ...]:
        end = self.now + seconds
        start = len(self.all)
        while self.wake is not None and self.wake <= end:
            self.now = max(self.now, self.wake)
            self.wake = None
            self.feed(ev.Ticked())
        self.now = end
        return tuple(self.all[start:])

    def xid(self, number: int, pci: str = A, **fields: Any) -> tuple[ev.GpuEffect, ...]:
        event_fields = {key: fields.pop(key) for key in ("replayed", "count") if key in fields}
        line = KernelLine(LineKind.XID, pci, number, fields.pop("text", f"Xid {number}"), **fields)
        return self.feed(ev.LineSeen(line, self.epoch, **event_fields))

    def line(self, kind: LineKind, pci: str = "", **fields: Any) -> tuple[ev.GpuEffect, ...]:
        return self.feed(ev.LineSeen(KernelLine(kind, pci, text=kind.value, **fields), self.epoch))

    def verdict(self, action: int, pci: str = A, before: int = 0) -> tuple[ev.GpuEffect, ...]:
        return self.xid(154, pci, action=(before, action))

    def sample(self, *gpus: GpuSample, **fields: Any) -> tuple[ev.GpuEffect, ...]:
        """Sample both GPUs; a field given is that of A."""
        sampled = gpus or (gpu(A, **fields), gpu(B))
        return self.feed(ev.SampleTaken(NodeSample(self.epoch, took_ms=5.0, gpus=sampled)))

    def samples(self, times: int, every: float = 5.0, **fields: Any) -> tuple[ev.GpuEffect, ...]:
        start = len(self.all)
        for _ in range(times):
            self.sample(**fields)
            self.advance(every)
        return tuple(self.all[start:])

    def finding(self, key: str, pci: str = A) -> Finding:
        finding = self.state.of(pci, key)
        assert finding is not None, f"{key} is not open: {[f.key for f in self.state.open.values()]}"
        return finding


def kinds(effects: tuple[ev.GpuEffect, ...]) -> list[type]:
    return [type(effect) for effect in effects]


def judged(effects: tuple[ev.GpuEffect, ...]) -> list[ev.Judge]:
    return [effect for effect in effects if isinstance(effect, ev.Judge)]


def effects_of(effects: tuple[ev.GpuEffect, ...], kind: type[Any]) -> list[Any]:
    return [effect for effect in effects if isinstance(effect, kind)]


def sample_host(**fields: object) -> tuple[tuple[GpuView, ...], NodeSample]:
    script = Script()
    script.sample(**fields)
    sample = NodeSample(script.epoch, gpus=(gpu(A, **fields), gpu("00000000:2a:00")))
    return views(script.state, script.epoch), sample


def ready() -> Script:
    script = Script()
    script.sample()
    script.advance(5.0)
    script.sample()
    script.feed(WORKERS)
    return script


def state(script: Script, pci: str = A) -> GpuState:
    return state_of(script.state, pci, script.epoch)
