"""Host-level GPU findings: NVSwitch faults, lines without an Xid, replayed lines, a hung driver and limits."""

from __future__ import annotations

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings import machine
from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.status import views
from infctl.domain.gpu.types import FaultClass, GpuState
from tests.unit.domain.gpu.script import A, B, gpu, judged, kinds, said
from tests.unit.domain.gpu.test_findings import ready, state

# lines without a number, switches, old lines


def test_a_fatal_switch_fault_concerns_every_gpu_and_its_details_none() -> None:
    script = ready()
    line = KernelLine(LineKind.SXID, "00000000:c1:00", 12020, "switch", severity=Severity.DETAIL, switch=0)
    assert not script.feed(ev.LineSeen(line, script.epoch))
    fatal = KernelLine(LineKind.SXID, "00000000:c1:00", 12020, "switch", severity=Severity.FATAL, switch=0)
    effects = script.feed(ev.LineSeen(fatal, script.epoch))
    assert [e.pci for e in said(effects, ev.StopRouting)] == [A, B]
    assert [(j.pci, j.fault_class) for j in judged(script.go(3.0))] == [(A, FaultClass.REBOOT), (B, FaultClass.REBOOT)]


def test_a_hint_without_an_address_asks_all_and_ends_when_a_look_says_which() -> None:
    script = ready()
    assert said(script.line(LineKind.RESET_HINT), ev.Ask) == [ev.Ask()]
    script.look(error=16)
    assert script.state.of("", "reset-required") is None
    assert script.one("reset-required", A)


def test_an_unknown_number_is_kept_and_warned_about_and_routing_goes_on() -> None:
    script = ready()
    effects = script.xid(181)
    assert kinds(effects) == [ev.Ask, ev.Opened, ev.Warn]
    assert script.one("xid-181").fault_class is FaultClass.UNKNOWN
    assert not said(script.xid(181), ev.Warn)


def test_a_forged_line_is_warned_about_once() -> None:
    script = ready()
    assert len(said(script.line(LineKind.USER_INJECTED), ev.Warn)) == 1
    assert not script.line(LineKind.USER_INJECTED)
    assert not script.state.open


def test_lost_records_have_every_gpu_looked_at() -> None:
    script = ready()
    assert said(script.feed(ev.RecordsLost(7)), ev.Ask) == [ev.Ask()]
    script.line(LineKind.SUPPRESSED)
    assert script.state.records_lost == 8


def test_old_lines_open_quietly_and_only_heavy_ones_are_judged() -> None:
    script = ready()
    effects = [*script.xid(13, pid=11, replayed=True), *script.xid(95, replayed=True)]
    assert [e.quiet for e in said(tuple(effects), ev.Opened)] == [True, True]
    assert not said(tuple(effects), ev.StopRouting)
    assert [j.fault_class for j in judged(tuple(effects) + script.go(3.0))] == [FaultClass.RESET]


def test_an_old_lost_gpu_that_answers_now_is_not_lost() -> None:
    script = ready()
    assert not judged(script.xid(79, replayed=True))
    script.go(0.6)
    script.look()
    assert not judged(script.go(3.0))
    assert state(script) is GpuState.OK
    other = ready()
    other.xid(79, replayed=True)
    assert [j.lost for j in judged(other.go(3.0))] == [True]


def test_a_gpu_that_could_not_be_started_at_first_and_answers_now_is_not_held() -> None:
    script = ready()
    script.feed(ev.LineSeen(KernelLine(LineKind.INIT_FAIL, A, text="failed"), script.epoch, replayed=True))
    script.go(3.0)
    script.looks(1)
    assert views(script.state, script.epoch)[0].held and script.one("init-failed")
    script.looks(1)
    assert script.state.of(A, "init-failed") is None
    script.line(LineKind.INIT_FAIL, A)
    script.go(3.0)
    script.looks(5, error=999)
    assert script.one("init-failed"), "who does not answer was not started"


# the node


def test_a_mismatch_keeps_new_work_away_and_kills_nothing() -> None:
    script = ready()
    effects = script.feed(ev.SampleTaken(NodeSample(script.epoch, error=18, error_text="mismatch")))
    assert not judged(effects)
    assert script.one("driver-mismatch", "").blocks_start
    assert all(view.held for view in views(script.state, script.epoch))
    script.looks(2)
    assert script.state.of("", "driver-mismatch") is None


def test_a_silent_driver_makes_gpus_unknown_and_nothing_worse_is_hidden() -> None:
    script = ready()
    script.xid(79, B)
    effects = script.feed(ev.DriverSilent("sample", 10.0, "nvidia_ioctl"))
    assert not judged(effects)
    assert (state(script, A), state(script, B)) == (GpuState.UNKNOWN, GpuState.LOST)
    script.feed(ev.MonitorChanged(True))
    script.look()
    assert state(script, A) is GpuState.OK


def test_an_old_look_makes_a_gpu_unknown() -> None:
    script = ready()
    assert state(script) is GpuState.OK
    script.go(15.1)
    assert state(script) is GpuState.UNKNOWN


def test_a_gpu_that_is_not_among_the_others_any_more_grows_unknown_and_is_told_once() -> None:
    script = ready()
    effects: list[ev.GpuEffect] = []
    for _ in range(6):
        effects += script.look(gpu(B))
        script.go(5.0)
    assert [w.pci for w in said(tuple(effects), ev.Warn)] == [A]
    assert (state(script, A), state(script, B)) == (GpuState.UNKNOWN, GpuState.OK)


def test_a_clock_that_falls_back_delays_no_judgement() -> None:
    script = ready()
    script.xid(95)
    script.now = 3.0
    script.feed(ev.Ticked())
    script.now = 5.1
    assert [j.fault_class for j in judged(script.feed(ev.Ticked()))] == [FaultClass.RESET]


def test_light_findings_make_room_and_heavy_ones_stay() -> None:
    script = ready()
    script.line(LineKind.API_MISMATCH)
    script.xid(95)
    for number in range(1000, 1700):
        script.xid(number)
    assert len(script.state.open) == 512
    assert script.one("xid-95")
    assert script.one("driver-mismatch", "").blocks_start
    assert script.one("xid-1699")
    assert len(script.state.closed) <= 256


def test_the_operator_is_told_what_to_do() -> None:
    script = ready()
    script.xid(95)
    script.go(3.0)
    script.xid(79, B)
    script.look(gpu(A), gpu(B, error=15))
    a, b = views(script.state, script.epoch)
    assert (a.pci, a.index, a.reason, a.held) == (A, 0, "xid-95", True)
    assert "nvidia-smi --gpu-reset -i GPU-aaaa" in a.action
    assert "reboot node node-1" in b.action


def test_ids_are_never_used_twice_even_for_one_millisecond() -> None:
    script = ready()
    made = set()
    for _ in range(20):
        script.xid(63)
        made.add(script.one("xid-63").id)
        script.feed(ev.FindingCleared(A, "", "ann", "again"))
    assert len(made) == 20


def test_a_step_changes_nothing_of_the_state_it_was_given() -> None:
    script = ready()
    before = script.state
    copy = repr(script.state)
    machine.step(before, ev.LineSeen(KernelLine(LineKind.XID, A, 95, "x"), script.epoch), script.now, lambda line: _95)
    assert repr(before) == copy


_95 = machine.XidMeaning(95, "", FaultClass.RESET)
