"""Host-level GPU findings: NVSwitch faults, lines without an Xid, replayed lines, a hung driver and limits."""

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings import machine
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.status import views
from infctl.domain.gpu.types import FaultClass, GpuState
from tests.unit.domain.gpu.script import A, B, effects_of, gpu, judged, kinds, ready, state

# lines without a number, switches, old lines


def test_fatal_sxid_affects_all_gpus() -> None:
    script = ready()
    line = KernelLine(LineKind.SXID, "00000000:c1:00", 12020, "switch", severity=Severity.DETAIL, switch=0)
    assert not script.feed(ev.LineSeen(line, script.epoch))
    fatal = KernelLine(LineKind.SXID, "00000000:c1:00", 12020, "switch", severity=Severity.FATAL, switch=0)
    effects = script.feed(ev.LineSeen(fatal, script.epoch))
    assert [e.pci for e in effects_of(effects, ev.StopRouting)] == [A, B]
    assert [(j.pci, j.fault_class) for j in judged(script.advance(3.0))] == [
        (A, FaultClass.REBOOT),
        (B, FaultClass.REBOOT),
    ]


def test_reset_hint_is_attributed_by_sample() -> None:
    script = ready()
    assert effects_of(script.line(LineKind.RESET_HINT), ev.Ask) == [ev.Ask()]
    script.sample(error=16)
    assert script.state.of("", "reset-required") is None
    assert script.finding("reset-required", A)


def test_unknown_xid_warns_and_keeps_routing() -> None:
    script = ready()
    effects = script.xid(181)
    assert kinds(effects) == [ev.Ask, ev.Opened, ev.Warn]
    assert script.finding("xid-181").fault_class is FaultClass.UNKNOWN
    assert not effects_of(script.xid(181), ev.Warn)


def test_a_forged_line_is_warned_about_once() -> None:
    script = ready()
    assert len(effects_of(script.line(LineKind.USER_INJECTED), ev.Warn)) == 1
    assert not script.line(LineKind.USER_INJECTED)
    assert not script.state.open


def test_lost_records_trigger_sample() -> None:
    script = ready()
    assert effects_of(script.feed(ev.RecordsLost(7)), ev.Ask) == [ev.Ask()]
    script.line(LineKind.SUPPRESSED)
    assert script.state.records_lost == 8


def test_replayed_lines_open_quietly() -> None:
    script = ready()
    effects = [*script.xid(13, pid=11, replayed=True), *script.xid(95, replayed=True)]
    assert [e.quiet for e in effects_of(tuple(effects), ev.Opened)] == [True, True]
    assert not effects_of(tuple(effects), ev.StopRouting)
    assert [j.fault_class for j in judged(tuple(effects) + script.advance(3.0))] == [FaultClass.RESET]


def test_replayed_loss_of_responding_gpu_is_harmless() -> None:
    script = ready()
    assert not judged(script.xid(79, replayed=True))
    script.advance(0.6)
    script.sample()
    assert not judged(script.advance(3.0))
    assert state(script) is GpuState.OK
    other = ready()
    other.xid(79, replayed=True)
    assert [j.lost for j in judged(other.advance(3.0))] == [True]


def test_init_failure_closes_when_gpu_responds() -> None:
    script = ready()
    script.feed(ev.LineSeen(KernelLine(LineKind.INIT_FAIL, A, text="failed"), script.epoch, replayed=True))
    script.advance(3.0)
    script.samples(1)
    assert views(script.state, script.epoch)[0].held and script.finding("init-failed")
    script.samples(1)
    assert script.state.of(A, "init-failed") is None
    script.line(LineKind.INIT_FAIL, A)
    script.advance(3.0)
    script.samples(5, error=999)
    assert script.finding("init-failed"), "who does not answer was not started"


# the node


def test_driver_mismatch_only_blocks_starts() -> None:
    script = ready()
    effects = script.feed(ev.SampleTaken(NodeSample(script.epoch, error=18, error_text="mismatch")))
    assert not judged(effects)
    assert script.finding("driver-mismatch", "").blocks_start
    assert all(view.held for view in views(script.state, script.epoch))
    script.samples(2)
    assert script.state.of("", "driver-mismatch") is None


def test_silent_driver_makes_gpus_unknown() -> None:
    script = ready()
    script.xid(79, B)
    effects = script.feed(ev.DriverSilent("sample", 10.0, "nvidia_ioctl"))
    assert not judged(effects)
    assert (state(script, A), state(script, B)) == (GpuState.UNKNOWN, GpuState.LOST)
    script.feed(ev.MonitorChanged(True))
    script.sample()
    assert state(script, A) is GpuState.OK


def test_stale_sample_makes_gpu_unknown() -> None:
    script = ready()
    assert state(script) is GpuState.OK
    script.advance(15.1)
    assert state(script) is GpuState.UNKNOWN


def test_missing_gpu_is_unknown_and_warns_once() -> None:
    script = ready()
    effects: list[ev.GpuEffect] = []
    for _ in range(6):
        effects += script.sample(gpu(B))
        script.advance(5.0)
    assert [w.pci for w in effects_of(tuple(effects), ev.Warn)] == [A]
    assert (state(script, A), state(script, B)) == (GpuState.UNKNOWN, GpuState.OK)


def test_a_clock_that_falls_back_delays_no_judgement() -> None:
    script = ready()
    script.xid(95)
    script.now = 3.0
    script.feed(ev.Ticked())
    script.now = 5.1
    assert [j.fault_class for j in judged(script.feed(ev.Ticked()))] == [FaultClass.RESET]


def test_minor_findings_are_evicted_first() -> None:
    script = ready()
    script.line(LineKind.API_MISMATCH)
    script.xid(95)
    for number in range(1000, 1700):
        script.xid(number)
    assert len(script.state.open) == 512
    assert script.finding("xid-95")
    assert script.finding("driver-mismatch", "").blocks_start
    assert script.finding("xid-1699")
    assert len(script.state.closed) <= 256


def test_view_recommends_action() -> None:
    script = ready()
    script.xid(95)
    script.advance(3.0)
    script.xid(79, B)
    script.sample(gpu(A), gpu(B, error=15))
    a, b = views(script.state, script.epoch)
    assert (a.pci, a.index, a.reason, a.held) == (A, 0, "xid-95", True)
    assert "nvidia-smi --gpu-reset -i GPU-aaaa" in a.action
    assert "reboot node node-1" in b.action


def test_finding_ids_are_unique() -> None:
    script = ready()
    ids = set()
    for _ in range(20):
        script.xid(63)
        ids.add(script.finding("xid-63").id)
        script.feed(ev.FindingCleared(A, "", "ann", "again"))
    assert len(ids) == 20


def test_step_does_not_mutate_state() -> None:
    script = ready()
    before = script.state
    copy = repr(script.state)
    machine.step(before, ev.LineSeen(KernelLine(LineKind.XID, A, 95, "x"), script.epoch), script.now, lambda line: _95)
    assert repr(before) == copy


_95 = machine.XidMeaning(95, "", FaultClass.RESET)
