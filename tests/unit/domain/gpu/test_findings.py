"""GPU findings: what stops routing, how the driver's verdict settles a finding, and what closes it."""

from __future__ import annotations

from typing import Any

import pytest

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.kernel.line import LineKind, Severity
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.status import state_of, views
from infctl.domain.gpu.types import FaultClass, GpuState
from tests.unit.domain.gpu.script import A, B, Script, gpu, judged, kinds, said

WORKERS = ev.WorkersChanged(((A, 11, "llama"), (B, 12, "llama")))


def ready() -> Script:
    script = Script()
    script.look()
    script.go(5.0)
    script.look()
    script.feed(WORKERS)
    return script


def state(script: Script, pci: str = A) -> GpuState:
    return state_of(script.state, pci, script.epoch)


# the driver's word


def test_a_line_that_may_be_heavy_stops_routing_in_the_same_step_and_kills_nothing_yet() -> None:
    script = ready()
    effects = script.xid(95)
    assert kinds(effects)[:2] == [ev.StopRouting, ev.Ask]
    assert said(effects, ev.Ask)[0].pcis == (A,)
    assert not judged(effects)
    assert not script.one("xid-95").settled
    assert views(script.state, script.epoch)[0].held


@pytest.mark.parametrize(
    ("action", "wanted"), [(1, FaultClass.RESET), (2, FaultClass.REBOOT), (4, FaultClass.DRAIN_RESET)]
)
def test_the_verdict_of_xid_154_settles_at_once_and_outweighs_the_table(action: int, wanted: FaultClass) -> None:
    script = ready()
    script.xid(95)
    script.go(0.2)
    (verdict,) = judged(script.verdict(action))
    assert (verdict.pci, verdict.fault_class, verdict.finding) == (A, wanted, script.one("xid-95").id)
    assert script.state.of(A, "recovery-action") is None, "one fault, one finding"
    assert not judged(script.go(5.0))


def test_field_230_settles_at_once_when_it_asks_for_something() -> None:
    script = ready()
    script.xid(109)
    script.go(0.6)
    assert [j.fault_class for j in judged(script.look(recovery_action=1))] == [FaultClass.RESET]


@pytest.mark.parametrize(("answers", "wanted"), [(True, FaultClass.INFO), (False, FaultClass.RESET)])
def test_a_daemon_that_stood_still_asks_before_it_calls_the_driver_silent(answers: bool, wanted: FaultClass) -> None:
    script = ready()
    script.xid(109)
    script.now += 3.0
    late = script.feed(ev.Ticked())
    assert said(late, ev.Ask) and not judged(late)
    if answers:
        script.look()
    (verdict,) = judged(script.go(1.5))
    assert verdict.fault_class is wanted


def test_no_action_lets_routing_begin_again_only_at_the_deadline() -> None:
    script = ready()
    script.xid(109)
    script.go(0.6)
    assert not judged(script.look())
    (verdict,) = judged(script.go(2.0))
    assert (verdict.fault_class, script.one("xid-109").fault_class) == (FaultClass.INFO, FaultClass.INFO)
    assert state(script) is GpuState.OK


def test_no_action_in_a_look_that_began_before_the_line_counts_for_nothing() -> None:
    script = ready()
    script.xid(109)
    script.go(0.6)
    script.feed(ev.SampleTaken(NodeSample(script.epoch, took_ms=900.0, gpus=(gpu(A), gpu(B)))))
    assert [j.fault_class for j in judged(script.go(2.0))] == [FaultClass.RESET]


def test_a_driver_that_does_not_answer_leaves_the_table_within_two_seconds() -> None:
    script = ready()
    script.xid(119)
    assert not judged(script.go(1.7))
    assert [j.fault_class for j in judged(script.go(0.3))] == [FaultClass.RESET]
    assert len(said(tuple(script.all), ev.Ask)) >= 3


def test_the_drivers_none_does_not_undo_what_the_table_is_sure_of() -> None:
    script = ready()
    script.xid(95)
    script.looks(2, every=0.7)
    assert [j.fault_class for j in judged(script.go(2.0))] == [FaultClass.RESET]


def test_a_gpu_off_the_bus_is_judged_in_the_same_step() -> None:
    script = ready()
    (verdict,) = judged(script.xid(79))
    assert (verdict.fault_class, verdict.lost) == (FaultClass.REBOOT, True)
    script.line(LineKind.GPU_LOST, A)
    script.look(error=15)
    assert [f.key for f in script.state.open.values()] == ["xid-79"], "one fault, one finding"
    assert script.one("xid-79").count == 3
    assert state(script) is GpuState.LOST


def test_a_verdict_without_any_xid_opens_a_finding_and_is_acted_on_once() -> None:
    script = ready()
    effects = script.looks(3, recovery_action=4)
    assert [j.fault_class for j in judged(effects)] == [FaultClass.DRAIN_RESET]
    assert len(said(effects, ev.Opened)) == 1
    assert script.one("recovery-action").driver_owned


def test_reset_required_is_the_drivers_own_word() -> None:
    script = ready()
    assert [j.fault_class for j in judged(script.look(error=16))] == [FaultClass.RESET]
    assert state(script) is GpuState.RESET
    script.looks(2)
    assert script.state.of(A, "reset-required") is None


# closing


def test_one_good_look_does_not_close_what_is_the_drivers_and_two_do() -> None:
    script = ready()
    script.looks(1, recovery_action=1)
    script.looks(1)
    assert script.one("recovery-action")
    effects = script.look()
    assert script.state.of(A, "recovery-action") is None
    assert said(effects, ev.RunCanary) == [ev.RunCanary(A, 2)]


def test_the_hold_ends_only_after_the_canary() -> None:
    script = ready()
    script.verdict(1)
    script.verdict(0, before=1)
    assert not script.state.open
    assert views(script.state, script.epoch)[0].held
    script.feed(ev.CanaryEnded(2, (A,)))
    assert not views(script.state, script.epoch)[0].held


def test_a_canary_that_fails_holds_the_gpu() -> None:
    script = ready()
    script.verdict(1)
    script.verdict(0, before=1)
    effects = script.feed(ev.CanaryEnded(2, (A,), "wrong product"))
    assert [j.fault_class for j in judged(effects)] == [FaultClass.HW]
    script.feed(ev.CanaryEnded(2, (A,)))
    assert state(script) is GpuState.DRAIN, "a later luck does not unsay it"


def test_an_nvlink_fault_owes_a_canary_between_gpus() -> None:
    script = ready()
    script.xid(74)
    script.go(3.0)
    assert said(script.feed(ev.GpuReset(A, "seen")), ev.RunCanary) == [ev.RunCanary(A, 3)]
    script.feed(ev.CanaryEnded(2, (A,)))
    assert views(script.state, script.epoch)[0].needs_canary == 3


def test_the_table_s_own_findings_are_not_closed_by_the_drivers_none() -> None:
    script = ready()
    script.xid(95)
    script.go(3.0)
    script.looks(4)
    script.verdict(0, before=1)
    assert script.one("xid-95")


@pytest.mark.parametrize(
    ("before", "after"),
    [({"rows_pending": True}, {"rows_pending": False}), ({"retired_pending": True}, {"retired_pending": False}),
     ({"error": 16}, {})],
)  # fmt: skip
def test_a_reset_by_hand_is_seen_by_what_only_a_reset_ends(before: dict[str, Any], after: dict[str, Any]) -> None:
    script = ready()
    old = {"recovery_action": None}  # a driver that gives no verdict, and takes none back
    script.xid(95)
    script.xid(157)
    script.go(3.0)
    script.looks(2, **old, **before)
    script.looks(1, **old, **after)
    script.looks(1, error=16)
    script.looks(1, **old, **after)
    assert script.one("xid-95"), "two looks, but not in a row"
    script.looks(1, **old, **after)
    assert [one.key for one in script.state.open.values()] == ["xid-157"], "no reset cures hardware"
    assert {one.closed_why.partition(":")[0] for one in script.state.closed} == {"the GPU was reset"}
    assert script.state.needs_canary == {A: 2}


def test_a_lighter_event_never_lowers_a_heavier_one() -> None:
    script = ready()
    script.xid(95)
    script.go(3.0)
    script.xid(63)
    script.verdict(4)
    assert state(script) is GpuState.RESET
    script.xid(95)
    script.go(3.0)
    assert script.one("xid-95").fault_class is FaultClass.RESET


def test_a_heavier_line_while_the_first_waits_is_what_is_settled() -> None:
    script = ready()
    script.xid(149, severity=Severity.NONFATAL)
    script.go(0.3)
    script.xid(149, severity=Severity.FATAL)
    assert [j.fault_class for j in judged(script.go(3.0))] == [FaultClass.RESET]


def test_a_worse_line_that_the_driver_calls_harmless_leaves_what_was_settled_before() -> None:
    script = ready()
    script.xid(149, severity=Severity.NONFATAL)
    script.go(3.0)
    assert said(script.xid(149, severity=Severity.FATAL), ev.StopRouting)
    script.go(0.6)
    script.look()
    assert [j.fault_class for j in judged(script.go(3.0))] == [FaultClass.DRAIN_RESET]


def test_a_live_line_of_what_was_replayed_stops_routing() -> None:
    script = ready()
    script.xid(95, replayed=True)
    assert said(script.xid(95), ev.StopRouting)


def test_an_operator_closes_one_finding_or_all_and_is_named() -> None:
    script = ready()
    script.xid(95)
    script.xid(157)
    script.go(3.0)
    script.feed(ev.FindingCleared(A, script.one("xid-95").id, "ann", "replaced"))
    assert script.state.of(A, "xid-95") is None
    assert script.one("xid-157")
    assert script.state.closed[-1].closed_why == "cleared by ann: replaced"
    script.feed(ev.FindingCleared(A, "", "ann", "all"))
    assert not script.state.open


def test_an_operator_takes_back_a_check_that_is_owed_alone() -> None:
    script = ready()
    script.xid(95)
    script.go(3.0)
    script.feed(ev.FindingCleared(A, "", "ann", "reset"))
    owes = next(view for view in views(script.state, script.epoch) if view.pci == A)
    assert owes.held and owes.check_due
    script.feed(ev.FindingCleared(A, "", "ann", "it is good"))
    free = next(view for view in views(script.state, script.epoch) if view.pci == A)
    assert not free.held and not free.check_due


def test_what_is_cleared_before_it_is_settled_gives_routing_back() -> None:
    script = ready()
    script.xid(95)
    effects = script.feed(ev.FindingCleared(A, "", "ann", "known"))
    assert [j.fault_class for j in judged(effects)] == [FaultClass.INFO]
    assert not judged(script.go(5.0))


def test_a_cleared_row_failure_stays_closed_until_it_changes() -> None:
    script = ready()
    script.looks(2, rows_failed=True)
    script.feed(ev.FindingCleared(A, "", "ann", "ordered"))
    assert not said(script.looks(3, rows_failed=True), ev.Opened)
    script.looks(1, rows_failed=False)
    assert said(script.look(rows_failed=True), ev.Opened)


def test_another_boot_closes_everything_and_the_same_boot_judges_holds_again() -> None:
    script = ready()
    script.xid(95)
    script.xid(13, pid=11)
    script.go(3.0)
    kept = tuple(script.state.open.values())
    again = Script(*kept)
    assert [(j.fault_class, j.pci) for j in judged(again.begun)] == [(FaultClass.RESET, A)]
    other = Script(*kept, boot="boot-2")
    assert not other.state.open
    assert len(said(other.begun, ev.Closed)) == 2
    assert said(other.begun, ev.RunCanary) == [ev.RunCanary(A, 2)]
    assert not judged(other.begun)


def test_what_was_not_settled_waits_for_the_driver_in_the_next_life() -> None:
    script = ready()
    script.xid(109)
    again = Script(*script.state.open.values())
    assert said(again.begun, ev.StopRouting)
    assert not judged(again.begun)
    assert [j.fault_class for j in judged(again.go(3.0))] == [FaultClass.RESET]


def test_notes_end_after_an_hour_and_application_faults_after_a_day() -> None:
    script = ready()
    script.xid(63)
    script.xid(13, pid=11)
    script.go(3700.0)
    script.look()
    assert [f.key for f in script.state.open.values()] == ["xid-13"]
    assert "hour" in script.state.closed[-1].closed_why
    script.go(86400.0)
    script.look()
    assert not script.state.open


def test_a_condition_that_lasts_does_not_end_by_time() -> None:
    script = ready()
    script.looks(3, rows_pending=True)
    script.go(4000.0)
    script.looks(2, rows_pending=True)
    assert script.one("rows-pending").count == 1
    script.looks(1, rows_pending=False)
    script.go(3700.0)
    script.look(rows_pending=False)
    assert script.state.of(A, "rows-pending") is None


# merging


def test_a_storm_of_one_line_is_one_finding_and_every_line_counts() -> None:
    script = ready()
    for _ in range(50):
        script.xid(95, count=1000, text="storm")
    assert len(said(tuple(script.all), ev.Opened)) == 1
    assert len(said(tuple(script.all), ev.StopRouting)) == 1
    assert script.one("xid-95").count == 50_000
    assert script.state.counters[(A, 95)] == 50_000


def test_repeats_of_what_the_driver_called_harmless_do_not_stop_routing_again_at_once() -> None:
    script = ready()
    script.xid(109)
    script.go(0.6)
    script.look()
    script.go(2.0)
    assert not said(script.xid(109), ev.StopRouting)
    assert script.one("xid-109").fault_class is FaultClass.INFO
    script.go(31.0)
    assert said(script.xid(109), ev.StopRouting)


def test_the_first_evidence_is_kept_beside_the_newest() -> None:
    script = ready()
    script.xid(13, text="first", pid=1)
    for pid in range(2, 60):
        script.xid(13, text=f"line {pid}", pid=pid)
    one = script.one("xid-13")
    assert (one.evidence, one.latest, len(one.pids)) == ("first", "line 59", 32)


def test_a_worse_class_of_an_open_finding_is_said() -> None:
    script = ready()
    script.xid(13, pid=999)
    assert script.one("xid-13").fault_class is FaultClass.INFO
    effects = script.xid(13, pid=11)
    assert said(effects, ev.Worsened) == [ev.Worsened(script.one("xid-13").id, FaultClass.INFO)]


def test_the_event_and_the_line_of_one_fault_are_one() -> None:
    script = ready()
    script.xid(95)
    script.feed(ev.DeviceEvent(8, script.epoch, pci=A, xid=95))
    assert script.one("xid-95").count == 1


def test_an_event_stands_in_for_a_line_that_was_not_printed() -> None:
    script = ready()
    (verdict,) = judged(script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-BBBB", xid=79)))
    assert (verdict.pci, verdict.lost) == (B, True)


def test_a_lost_gpu_that_cannot_be_named_is_kept_for_the_node_until_a_look_names_it() -> None:
    script = ready()
    effects = script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-cccc", xid=79))
    assert said(effects, ev.Ask) == [ev.Ask()]
    assert all(view.held for view in views(script.state, script.epoch))
    assert not judged(effects)
    (verdict,) = judged(script.look(error=15))
    assert (verdict.pci, verdict.lost) == (A, True)
    assert script.state.of("", "xid-79") is None


def test_a_gpu_that_was_in_trouble_before_takes_no_fault_that_names_none() -> None:
    script = ready()
    script.looks(1, recovery_action=1)
    script.go(120.0)
    script.xid(95, "")
    script.looks(3, recovery_action=1)
    assert script.one("xid-95", "").blocks_start
    assert all(view.held for view in views(script.state, script.epoch))
    script.look(gpu(A, recovery_action=1), gpu(B, recovery_action=1))
    assert script.state.of("", "xid-95") is None


def test_the_next_life_knows_as_well_which_trouble_is_an_old_one() -> None:
    script = ready()
    script.xid(79)
    script.go(120.0)
    script.xid(95, "")
    later = Script(*script.state.open.values())
    later.looks(2, error=15)
    assert later.one("xid-79").lost and later.one("xid-95", "").blocks_start


def test_of_two_faults_with_names_that_mean_nothing_yet_none_is_lost() -> None:
    script = Script()
    script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-aaaa", xid=95))
    script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-bbbb", xid=95))
    script.look()
    assert script.state.of("", "xid-95") is None
    assert script.one("xid-95", A) and script.one("xid-95", B)


def test_other_event_types_are_no_xid() -> None:
    script = ready()
    assert not script.feed(ev.DeviceEvent(0x10, script.epoch, pci=A, xid=0))
    assert said(script.feed(ev.DeviceEvent(0x8000, script.epoch, pci=A)), ev.Ask) == [ev.Ask((A,))]
    script.feed(ev.DeviceEvent(8, script.epoch, pci=A, xid=999))
    assert not script.state.open


# causes


def test_45_is_tied_to_its_cause_in_either_order_and_changes_no_state() -> None:
    script = ready()
    script.xid(45, B, caused_by=95)
    script.xid(95, A)
    script.xid(45, A)
    cause = script.one("xid-95").id
    assert script.one("xid-45", B).cause == cause
    assert script.one("xid-45", A).cause == cause
    assert state(script, B) is GpuState.OK


def test_45_alone_does_nothing() -> None:
    script = ready()
    effects = script.xid(45, pid=11)
    assert kinds(effects) == [ev.Opened]
    assert state(script) is GpuState.OK


@pytest.mark.parametrize(
    ("beside", "wanted"), [(94, FaultClass.APP), (95, FaultClass.RESET), (None, FaultClass.DRAIN_RESET)]
)
def test_48_is_what_stands_beside_it(beside: int | None, wanted: FaultClass) -> None:
    script = ready()
    script.xid(48)
    if beside is not None:
        script.xid(beside, pid=11)
    script.go(3.0)
    assert script.one("xid-48").fault_class is wanted


# applications


def test_the_process_of_ours_that_a_line_names_is_judged_once() -> None:
    script = ready()
    effects = [*script.xid(13, pid=11), *script.xid(13, pid=11), *script.xid(43, pid=11)]
    assert judged(tuple(effects)) == [ev.Judge(A, script.one("xid-13").id, FaultClass.APP, "Xid 13", (11,))]
    assert not said(tuple(effects), ev.StopRouting)


def test_a_process_of_somebody_else_is_noted_only() -> None:
    script = ready()
    assert not judged(script.xid(31, pid=4242))
    assert script.one("xid-31").fault_class is FaultClass.INFO


def test_a_process_that_turns_out_to_be_ours_a_moment_later_is_judged() -> None:
    script = ready()
    script.xid(31, pid=13)
    script.go(1.0)
    effects = script.feed(ev.WorkersChanged(((A, 13, "llama"),)))
    assert [j.pids for j in judged(effects)] == [(13,)]
    script.xid(31, pid=14)
    script.go(60.0)
    assert not judged(script.feed(ev.WorkersChanged(((A, 14, "llama"),))))


def test_a_line_without_a_process_concerns_the_only_group_on_the_gpu() -> None:
    script = ready()
    effects = [*script.xid(43), *script.xid(43)]
    assert [(j.pci, j.pids, j.fault_class) for j in judged(tuple(effects))] == [(A, (), FaultClass.APP)]
    shared = Script()
    shared.feed(ev.WorkersChanged(((A, 11, "llama"), (A, 12, "qwen"))))
    assert not judged(shared.xid(43))


def test_the_process_that_a_driver_fault_names_is_not_guilty() -> None:
    script = ready()
    script.xid(119, pid=11)
    script.go(0.6)
    script.look()
    assert [(j.fault_class, j.pids) for j in judged(script.go(2.0))] == [(FaultClass.INFO, ())]


def test_two_faults_on_one_gpu_within_a_day_make_a_suspect_until_a_canary_passes() -> None:
    script = ready()
    script.xid(31, pid=11)
    script.go(100.0)
    script.xid(13, pid=21)
    script.go(10.0)
    assert script.state.of(A, "suspect") is None, "one burst"
    script.go(3600.0)
    script.xid(31, pid=31)
    effects = script.go(10.0)
    assert [j.fault_class for j in judged(effects)] == [FaultClass.DRAIN_RESET]
    assert said(effects, ev.RunCanary) == [ev.RunCanary(A, 2)]
    script.feed(ev.CanaryEnded(2, (A,)))
    assert script.state.of(A, "suspect") is None
    script.looks(2)
    assert not views(script.state, script.epoch)[0].held


def test_a_check_that_nobody_can_make_acquits_no_suspect() -> None:
    script = ready()
    for pid in (11, 31):
        script.xid(31, pid=pid)
        script.go(3600.0)
    assert script.state.of(A, "suspect") is not None
    script.feed(ev.CanaryEnded(2, (A,), tried=False))
    assert script.state.of(A, "suspect") is not None and not script.state.needs_canary


def test_faults_on_several_gpus_at_once_are_softwares() -> None:
    script = ready()
    for _ in range(2):
        script.xid(13, A)
        script.xid(13, B)
        script.go(3600.0)
    assert not [f for f in script.state.open.values() if f.key == "suspect"]
