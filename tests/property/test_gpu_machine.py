"""The GPU findings state machine under any order of events and clock jumps.

The model acts as the executor. Invariants: no step raises, every routing stop gets a verdict in time, no severe
finding closes without a reason, state stays bounded, and a GPU's state is that of its worst finding.
"""

import math
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings import machine
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.start_check import refuse
from infctl.domain.gpu.status import state_of, views
from infctl.domain.gpu.types import FaultClass, GpuState
from infctl.domain.gpu.xid.meaning import XidMeaning
from tests.property.weighted import WeightedModel, action

PCIS = ["00000000:18:00", "00000000:2a:00", "00000000:3c:00"]
UUIDS = {pci: f"GPU-{index}" for index, pci in enumerate(PCIS)}
XIDS = [13, 31, 43, 45, 48, 63, 74, 79, 94, 95, 109, 119, 157, 999, 12020, 12028]
EPOCH = 1_700_000_000.0
STATES = {FaultClass.DRAIN_RESET: GpuState.DRAIN, FaultClass.HW: GpuState.DRAIN, FaultClass.RESET: GpuState.RESET}
REASONS = ("the driver", "the GPU was reset", "cleared by", "the host rebooted", "attributed to", "the level", "NVML")


def meaning_of(line: KernelLine) -> XidMeaning:
    classes = list(FaultClass)
    number = line.xid or 0
    fixed = {13: FaultClass.APP, 31: FaultClass.APP, 43: FaultClass.APP, 79: FaultClass.REBOOT, 63: FaultClass.INFO}
    wanted = fixed.get(number, classes[number % len(classes)])
    return XidMeaning(number, "", wanted, derived=number == 45, follow_driver=number in (48, 109, 119))


a_pci = st.sampled_from([*PCIS, PCIS[0], ""])
a_line = st.builds(
    KernelLine,
    kind=st.sampled_from([LineKind.XID] * 8 + list(LineKind)),
    pci=a_pci,
    xid=st.sampled_from([*XIDS, None]),
    text=st.text(max_size=8),
    pid=st.sampled_from([None, 11, 12, 13, 4242]),
    caused_by=st.sampled_from([None, None, None, 79, 95]),
    action=st.sampled_from([None, None, None, None, (0, 1), (1, 0), (0, 4), (4, 2), (0, 99)]),
    severity=st.sampled_from([None, *Severity]),
    uuid=st.sampled_from(["", *UUIDS.values(), "GPU-x"]),
)


@st.composite
def a_gpu(draw: Any, pci: str) -> GpuSample:
    mostly = {
        "error": st.sampled_from([0] * 8 + [15, 16, 1, 999]),
        "recovery_action": st.sampled_from([0, 0, 0, 0, None, 1, 2, 4, 5, 99]),
        "rows_failed": st.sampled_from([False, False, None, True]),
        "rows_pending": st.sampled_from([False, None, True]),
        "ecc_volatile_uncorrected": st.sampled_from([0, 0, None, 1, 7]),
        "fabric_state": st.sampled_from([0, 3, None, 1]),
        "fabric_health": st.sampled_from([None, 0xAA, 0xA9]),
        "clock_reasons": st.sampled_from([0, None, 0x48]),
        "owners": st.sampled_from([None, (), (Owner(11),), (Owner(4242, 1 << 40),)]),
    }
    fields = draw(st.fixed_dictionaries({}, optional=mostly))
    return GpuSample(PCIS.index(pci), pci, UUIDS[pci], **fields)


a_workers = st.lists(st.tuples(a_pci, st.sampled_from([11, 12, 13]), st.sampled_from(["a", "b"])), max_size=4)


class GpuModel(WeightedModel):
    def __init__(self) -> None:
        super().__init__()
        self.now = 50.0
        self.epoch = EPOCH
        self.state = machine.restore((), "boot-1", "node-1")
        self.stopped: dict[tuple[str, str], float] = {}
        self.passed = 0.0
        self.wake: float | None = None
        self.ids: set[str] = set()
        self.canaries: dict[str, int] = {}

    @initialize()
    def it_begins(self) -> None:
        self.state, effects = machine.begin(self.state, self.now, self.epoch)
        self.execute(None, effects)

    def feed(self, event: ev.GpuEvent) -> None:
        before = self.state
        self.state, effects = machine.step(before, event, self.now, meaning_of)
        self.execute(event, effects)
        self.check_step(before, event, effects)

    def execute(self, event: ev.GpuEvent | None, effects: tuple[ev.GpuEffect, ...]) -> None:
        for effect in effects:
            match effect:
                case ev.StopRouting(pci, finding, _):
                    self.stopped.setdefault((pci, finding), self.passed)
                case ev.Judge(pci, finding):
                    self.stopped.pop((pci, finding), None)
                    replayed = isinstance(event, ev.LineSeen) and event.replayed
                    assert not (replayed and effect.fault_class is FaultClass.APP), "an old line restarts a worker"
                    if effect.fault_class is FaultClass.APP:
                        assert not effect.pids or set(effect.pids) <= {p for _, p, _ in self.state.workers}
                case ev.Wake(delay):
                    assert 0.0 < delay <= 10.0
                    self.wake = self.passed + delay
                case ev.Opened(finding):
                    assert finding not in self.ids, "an id is used twice"
                    self.ids.add(finding)
                case ev.RunCanary(pci, level):
                    assert level >= 2
                    self.canaries[pci] = level

    def check_step(
        self, before: machine.Findings, event: ev.GpuEvent | None, effects: tuple[ev.GpuEffect, ...]
    ) -> None:
        gone = set(before.open) - set(self.state.open)
        why = {effect.finding: effect.why for effect in effects if isinstance(effect, ev.Closed)}
        assert gone <= set(why), "a finding ends unsaid"
        for name in gone:
            if before.open[name].fault_class.holds:
                assert why[name].startswith(REASONS), why[name]
                assert (
                    before.open[name].pci in ("", *self.state.needs_canary)
                    or not before.open[name].settled
                    or (isinstance(event, ev.CanaryEnded))
                )
        for name, finding in self.state.open.items():
            old = before.open.get(name)
            if old is not None and old.settled and old.fault_class.holds:
                assert finding.fault_class.weight >= old.fault_class.weight, "it became lighter"
        if not (isinstance(event, ev.LineSeen | ev.DeviceEvent) or gone):
            assert not [e for e in effects if isinstance(e, ev.StopRouting)], "routing stops without a line"

    @action(30, line=a_line, replayed=st.sampled_from([False, False, False, True]), count=st.sampled_from([1, 1, 500]))
    def a_line_is_read(self, line: KernelLine, replayed: bool, count: int) -> None:
        self.feed(ev.LineSeen(line, self.epoch, count, replayed=replayed))

    @action(20, data=st.data(), sampled=st.sets(st.sampled_from(PCIS)), error=st.sampled_from([0] * 8 + [9, 18]))
    def a_sample_is_taken(self, data: st.DataObject, sampled: set[str], error: int) -> None:
        gpus = () if error else tuple(data.draw(a_gpu(pci)) for pci in sorted(sampled))
        self.feed(ev.SampleTaken(NodeSample(self.epoch, 5.0, error=error, gpus=gpus)))

    @action(6, kind=st.sampled_from([8, 8, 8, 0x8000, 0x10]), pci=a_pci, xid=st.sampled_from([None, 0, *XIDS]))
    def an_nvml_event_arrives(self, kind: int, pci: str, xid: int | None) -> None:
        self.feed(ev.DeviceEvent(kind, self.epoch, pci, UUIDS.get(pci, "GPU-y"), xid))

    @action(20, seconds=st.sampled_from([0.01, 0.3, 0.6, 2.5, 40.0, 400.0, 90_000.0]))
    def time_passes(self, seconds: float) -> None:
        end = self.passed + seconds
        while self.wake is not None and self.wake <= end:
            step = max(0.0, self.wake - self.passed)
            self.wake = None
            self.move(step)
            self.feed(ev.Ticked())
        self.move(max(0.0, end - self.passed))

    def move(self, seconds: float) -> None:
        self.passed += seconds
        self.now += seconds
        self.epoch += seconds

    @action(2, leap=st.sampled_from([-1e9, -5.0, 5.0, 86_400.0]))
    def the_wall_clock_leaps(self, leap: float) -> None:
        self.epoch = max(0.0, self.epoch + leap)

    @action(2)
    def the_monotonic_clock_falls(self) -> None:
        self.now -= 1000.0
        self.feed(ev.Ticked())

    @action(4, workers=a_workers)
    def workers_come_and_go(self, workers: list[tuple[str, int, str]]) -> None:
        self.feed(ev.WorkersChanged(tuple(workers)))

    @action(4, pci=a_pci)
    def a_gpu_is_reset(self, pci: str) -> None:
        self.feed(ev.GpuReset(pci))

    @action(4, level=st.sampled_from([2, 3]), why=st.sampled_from(["", "", "wrong"]), pci=st.sampled_from(PCIS))
    def a_canary_ends(self, level: int, why: str, pci: str) -> None:
        self.feed(ev.CanaryEnded(level, (pci,), why))

    @action(3, pci=a_pci)
    def an_operator_clears(self, pci: str) -> None:
        self.feed(ev.FindingCleared(pci, "", "ann", "known"))

    @action(4, up=st.booleans())
    def a_source_comes_or_goes(self, up: bool) -> None:
        self.feed(ev.MonitorChanged(up, "away"))
        self.feed(ev.ReaderChanged(up, "away"))
        self.feed(ev.RecordsLost(3))

    @action(2)
    def the_driver_is_silent(self) -> None:
        self.feed(ev.DriverSilent("sample", 10.0))

    @action(2, boot=st.sampled_from(["boot-1", "boot-1", "boot-2"]))
    def the_daemon_begins_anew(self, boot: str) -> None:
        state = self.state
        self.stopped = {}
        self.wake = None
        self.now = 10.0
        again = machine.restore(
            state.open.values(), boot, "node-1", serial=state.serial, needs_canary=state.needs_canary
        )
        self.state, effects = machine.begin(again, self.now, self.epoch)
        self.execute(None, effects)
        judged = {e.finding for e in effects if isinstance(e, ev.Judge)}
        for finding in self.state.open.values():
            assert finding.boot_id == boot
            if finding.settled and finding.fault_class.holds and finding.pci:
                assert finding.id in judged, "what holds is not judged in the new life"

    @invariant()
    def each_stop_is_judged_in_time(self) -> None:
        for key, since in self.stopped.items():
            assert self.passed - since <= 2.1, f"{key} was stopped and never judged"

    @invariant()
    def everything_is_bounded_and_unique(self) -> None:
        state = self.state
        assert len(state.open) <= 512
        assert len(state.closed) <= 256
        assert len({(f.pci, f.key) for f in state.open.values()}) == len(state.open)
        assert all(len(f.pids) <= 32 for f in state.open.values())
        assert set(state.pending) == {f.id for f in state.open.values() if not f.settled}

    @invariant()
    def the_worst_finding_is_the_state(self) -> None:
        order = list(GpuState)
        for view in views(self.state, self.epoch):
            assert view.state is state_of(self.state, view.pci, self.epoch)
            findings = [f for f in self.state.open.values() if f.pci in ("", view.pci)]
            for finding in findings:
                assert order.index(view.state) >= order.index(STATES.get(finding.fault_class, GpuState.OK))
                assert view.held or not finding.fault_class.holds
            if view.held or view.state is GpuState.UNKNOWN:
                sample = NodeSample(self.epoch, gpus=(GpuSample(0, view.pci),))
                assert refuse([view], sample, ["0"]), "a held GPU is started on"


GpuModel.TestCase.settings = settings(stateful_step_count=40)


class TestGpuMachine(GpuModel.TestCase):  # type: ignore[misc, name-defined]
    def runTest(self) -> None:
        super().runTest()
        GpuModel.assert_coverage()


@given(
    st.lists(
        st.one_of(
            st.builds(ev.LineSeen, a_line, st.floats(), st.integers(-5, 5), replayed=st.booleans()),
            st.builds(
                ev.SampleTaken,
                st.builds(
                    NodeSample,
                    st.floats(),
                    st.floats(),
                    gpus=st.lists(
                        st.builds(
                            GpuSample,
                            st.integers(),
                            st.text(max_size=5) | a_pci,
                            error=st.integers(),
                            recovery_action=st.none() | st.integers(),
                            fabric_state=st.none() | st.integers(),
                            fabric_health=st.none() | st.integers(),
                            clock_reasons=st.none() | st.integers(),
                        ),
                        max_size=3,
                    ).map(tuple),
                ),
            ),
            st.builds(ev.DeviceEvent, st.integers(), st.floats(), st.text(max_size=4), xid=st.none() | st.integers()),
            st.builds(ev.CanaryEnded, st.integers(), st.tuples(st.text(max_size=4)), st.text(max_size=3)),
            st.builds(ev.DriverSilent, st.text(max_size=4), st.floats()),
        ),
        max_size=12,
    ),
    st.lists(st.floats(), min_size=12, max_size=12),
)
def test_no_event_and_no_clock_raises(events: list[ev.GpuEvent], times: list[float]) -> None:
    state, _ = machine.begin(machine.restore((), "b", "n"), math.nan, math.inf)
    for event, now in zip(events, times, strict=False):
        state, effects = machine.step(state, event, now, meaning_of)
        for effect in effects:
            if isinstance(effect, ev.Wake):
                assert 0.0 < effect.delay < 10.0
        assert len(views(state, now)) <= 512
