"""GPU findings: what stops routing, how the driver's verdict settles a finding, and what closes it."""

from typing import Any

import pytest

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.kernel.line import LineKind, Severity
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.status import views
from infctl.domain.gpu.types import FaultClass, GpuState
from tests.unit.domain.gpu.script import A, B, Script, effects_of, gpu, judged, kinds, ready, state

# the driver's word


def test_severe_xid_stops_routing_without_kill() -> None:
    script = ready()
    effects = script.xid(95)
    assert kinds(effects)[:2] == [ev.StopRouting, ev.Ask]
    assert effects_of(effects, ev.Ask)[0].pcis == (A,)
    assert not judged(effects)
    assert not script.finding("xid-95").settled
    assert views(script.state, script.epoch)[0].held


@pytest.mark.parametrize(
    ("action", "wanted"), [(1, FaultClass.RESET), (2, FaultClass.REBOOT), (4, FaultClass.DRAIN_RESET)]
)
def test_xid_154_overrides_catalogue(action: int, wanted: FaultClass) -> None:
    script = ready()
    script.xid(95)
    script.advance(0.2)
    (verdict,) = judged(script.verdict(action))
    assert (verdict.pci, verdict.fault_class, verdict.finding) == (A, wanted, script.finding("xid-95").id)
    assert script.state.of(A, "recovery-action") is None, "one fault, one finding"
    assert not judged(script.advance(5.0))


def test_sampled_recovery_action_settles_finding() -> None:
    script = ready()
    script.xid(109)
    script.advance(0.6)
    assert [j.fault_class for j in judged(script.sample(recovery_action=1))] == [FaultClass.RESET]


@pytest.mark.parametrize(("answers", "wanted"), [(True, FaultClass.INFO), (False, FaultClass.RESET)])
def test_paused_daemon_queries_driver_before_timeout(answers: bool, wanted: FaultClass) -> None:
    script = ready()
    script.xid(109)
    script.now += 3.0
    late = script.feed(ev.Ticked())
    assert effects_of(late, ev.Ask) and not judged(late)
    if answers:
        script.sample()
    (verdict,) = judged(script.advance(1.5))
    assert verdict.fault_class is wanted


def test_no_action_resumes_routing_at_deadline() -> None:
    script = ready()
    script.xid(109)
    script.advance(0.6)
    assert not judged(script.sample())
    (verdict,) = judged(script.advance(2.0))
    assert (verdict.fault_class, script.finding("xid-109").fault_class) == (FaultClass.INFO, FaultClass.INFO)
    assert state(script) is GpuState.OK


def test_sample_older_than_xid_is_ignored() -> None:
    script = ready()
    script.xid(109)
    script.advance(0.6)
    script.feed(ev.SampleTaken(NodeSample(script.epoch, took_ms=900.0, gpus=(gpu(A), gpu(B)))))
    assert [j.fault_class for j in judged(script.advance(2.0))] == [FaultClass.RESET]


def test_catalogue_applies_when_driver_times_out() -> None:
    script = ready()
    script.xid(119)
    assert not judged(script.advance(1.7))
    assert [j.fault_class for j in judged(script.advance(0.3))] == [FaultClass.RESET]
    assert len(effects_of(tuple(script.all), ev.Ask)) >= 3


def test_no_action_does_not_lower_fixed_class() -> None:
    script = ready()
    script.xid(95)
    script.samples(2, every=0.7)
    assert [j.fault_class for j in judged(script.advance(2.0))] == [FaultClass.RESET]


def test_lost_gpu_is_judged_at_once() -> None:
    script = ready()
    (verdict,) = judged(script.xid(79))
    assert (verdict.fault_class, verdict.lost) == (FaultClass.REBOOT, True)
    script.line(LineKind.GPU_LOST, A)
    script.sample(error=15)
    assert [f.key for f in script.state.open.values()] == ["xid-79"], "one fault, one finding"
    assert script.finding("xid-79").count == 3
    assert state(script) is GpuState.LOST


def test_recovery_action_without_xid_opens_one_finding() -> None:
    script = ready()
    effects = script.samples(3, recovery_action=4)
    assert [j.fault_class for j in judged(effects)] == [FaultClass.DRAIN_RESET]
    assert len(effects_of(effects, ev.Opened)) == 1
    assert script.finding("recovery-action").driver_owned


def test_reset_required_follows_nvml() -> None:
    script = ready()
    assert [j.fault_class for j in judged(script.sample(error=16))] == [FaultClass.RESET]
    assert state(script) is GpuState.RESET
    script.samples(2)
    assert script.state.of(A, "reset-required") is None


# closing


def test_two_good_samples_close_driver_finding() -> None:
    script = ready()
    script.samples(1, recovery_action=1)
    script.samples(1)
    assert script.finding("recovery-action")
    effects = script.sample()
    assert script.state.of(A, "recovery-action") is None
    assert effects_of(effects, ev.RunCanary) == [ev.RunCanary(A, 2)]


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


def test_nvlink_fault_requires_level_3_canary() -> None:
    script = ready()
    script.xid(74)
    script.advance(3.0)
    assert effects_of(script.feed(ev.GpuReset(A, "seen")), ev.RunCanary) == [ev.RunCanary(A, 3)]
    script.feed(ev.CanaryEnded(2, (A,)))
    assert views(script.state, script.epoch)[0].needs_canary == 3


def test_no_action_does_not_close_catalogue_finding() -> None:
    script = ready()
    script.xid(95)
    script.advance(3.0)
    script.samples(4)
    script.verdict(0, before=1)
    assert script.finding("xid-95")


@pytest.mark.parametrize(
    ("before", "after"),
    [({"rows_pending": True}, {"rows_pending": False}), ({"retired_pending": True}, {"retired_pending": False}),
     ({"error": 16}, {})],
)  # fmt: skip
def test_manual_reset_is_detected(before: dict[str, Any], after: dict[str, Any]) -> None:
    script = ready()
    old = {"recovery_action": None}  # a driver that gives no verdict, and takes none back
    script.xid(95)
    script.xid(157)
    script.advance(3.0)
    script.samples(2, **old, **before)
    script.samples(1, **old, **after)
    script.samples(1, error=16)
    script.samples(1, **old, **after)
    assert script.finding("xid-95"), "two looks, but not in a row"
    script.samples(1, **old, **after)
    assert [finding.key for finding in script.state.open.values()] == ["xid-157"], "no reset cures hardware"
    assert {finding.closed_why.partition(":")[0] for finding in script.state.closed} == {"the GPU was reset"}
    assert script.state.needs_canary == {A: 2}


def test_minor_event_never_lowers_class() -> None:
    script = ready()
    script.xid(95)
    script.advance(3.0)
    script.xid(63)
    script.verdict(4)
    assert state(script) is GpuState.RESET
    script.xid(95)
    script.advance(3.0)
    assert script.finding("xid-95").fault_class is FaultClass.RESET


def test_pending_finding_takes_worst_class() -> None:
    script = ready()
    script.xid(149, severity=Severity.NONFATAL)
    script.advance(0.3)
    script.xid(149, severity=Severity.FATAL)
    assert [j.fault_class for j in judged(script.advance(3.0))] == [FaultClass.RESET]


def test_no_action_keeps_settled_class() -> None:
    script = ready()
    script.xid(149, severity=Severity.NONFATAL)
    script.advance(3.0)
    assert effects_of(script.xid(149, severity=Severity.FATAL), ev.StopRouting)
    script.advance(0.6)
    script.sample()
    assert [j.fault_class for j in judged(script.advance(3.0))] == [FaultClass.DRAIN_RESET]


def test_live_repeat_of_replayed_xid_stops_routing() -> None:
    script = ready()
    script.xid(95, replayed=True)
    assert effects_of(script.xid(95), ev.StopRouting)


def test_operator_clears_one_or_all_findings() -> None:
    script = ready()
    script.xid(95)
    script.xid(157)
    script.advance(3.0)
    script.feed(ev.FindingCleared(A, script.finding("xid-95").id, "ann", "replaced"))
    assert script.state.of(A, "xid-95") is None
    assert script.finding("xid-157")
    assert script.state.closed[-1].closed_why == "cleared by ann: replaced"
    script.feed(ev.FindingCleared(A, "", "ann", "all"))
    assert not script.state.open


def test_second_clear_waives_canary() -> None:
    script = ready()
    script.xid(95)
    script.advance(3.0)
    script.feed(ev.FindingCleared(A, "", "ann", "reset"))
    awaiting_canary = next(view for view in views(script.state, script.epoch) if view.pci == A)
    assert awaiting_canary.held and awaiting_canary.check_due
    script.feed(ev.FindingCleared(A, "", "ann", "it is good"))
    free = next(view for view in views(script.state, script.epoch) if view.pci == A)
    assert not free.held and not free.check_due


def test_clearing_pending_finding_resumes_routing() -> None:
    script = ready()
    script.xid(95)
    effects = script.feed(ev.FindingCleared(A, "", "ann", "known"))
    assert [j.fault_class for j in judged(effects)] == [FaultClass.INFO]
    assert not judged(script.advance(5.0))


def test_a_cleared_row_failure_stays_closed_until_it_changes() -> None:
    script = ready()
    script.samples(2, rows_failed=True)
    script.feed(ev.FindingCleared(A, "", "ann", "ordered"))
    assert not effects_of(script.samples(3, rows_failed=True), ev.Opened)
    script.samples(1, rows_failed=False)
    assert effects_of(script.sample(rows_failed=True), ev.Opened)


def test_findings_survive_restart_but_not_reboot() -> None:
    script = ready()
    script.xid(95)
    script.xid(13, pid=11)
    script.advance(3.0)
    stored = tuple(script.state.open.values())
    restarted = Script(*stored)
    assert [(j.fault_class, j.pci) for j in judged(restarted.begun)] == [(FaultClass.RESET, A)]
    other = Script(*stored, boot="boot-2")
    assert not other.state.open
    assert len(effects_of(other.begun, ev.Closed)) == 2
    assert effects_of(other.begun, ev.RunCanary) == [ev.RunCanary(A, 2)]
    assert not judged(other.begun)


def test_unsettled_finding_is_pending_after_restart() -> None:
    script = ready()
    script.xid(109)
    restarted = Script(*script.state.open.values())
    assert effects_of(restarted.begun, ev.StopRouting)
    assert not judged(restarted.begun)
    assert [j.fault_class for j in judged(restarted.advance(3.0))] == [FaultClass.RESET]


def test_minor_findings_expire() -> None:
    script = ready()
    script.xid(63)
    script.xid(13, pid=11)
    script.advance(3700.0)
    script.sample()
    assert [f.key for f in script.state.open.values()] == ["xid-13"]
    assert "hour" in script.state.closed[-1].closed_why
    script.advance(86400.0)
    script.sample()
    assert not script.state.open


def test_lasting_condition_does_not_expire() -> None:
    script = ready()
    script.samples(3, rows_pending=True)
    script.advance(4000.0)
    script.samples(2, rows_pending=True)
    assert script.finding("rows-pending").count == 1
    script.samples(1, rows_pending=False)
    script.advance(3700.0)
    script.sample(rows_pending=False)
    assert script.state.of(A, "rows-pending") is None


# merging


def test_xid_storm_is_one_counted_finding() -> None:
    script = ready()
    for _ in range(50):
        script.xid(95, count=1000, text="storm")
    assert len(effects_of(tuple(script.all), ev.Opened)) == 1
    assert len(effects_of(tuple(script.all), ev.StopRouting)) == 1
    assert script.finding("xid-95").count == 50_000
    assert script.state.counters[(A, 95)] == 50_000


def test_harmless_repeat_has_quiet_period() -> None:
    script = ready()
    script.xid(109)
    script.advance(0.6)
    script.sample()
    script.advance(2.0)
    assert not effects_of(script.xid(109), ev.StopRouting)
    assert script.finding("xid-109").fault_class is FaultClass.INFO
    script.advance(31.0)
    assert effects_of(script.xid(109), ev.StopRouting)


def test_the_first_evidence_is_kept_beside_the_newest() -> None:
    script = ready()
    script.xid(13, text="first", pid=1)
    for pid in range(2, 60):
        script.xid(13, text=f"line {pid}", pid=pid)
    finding = script.finding("xid-13")
    assert (finding.evidence, finding.latest, len(finding.pids)) == ("first", "line 59", 32)


def test_higher_class_emits_worsened() -> None:
    script = ready()
    script.xid(13, pid=999)
    assert script.finding("xid-13").fault_class is FaultClass.INFO
    effects = script.xid(13, pid=11)
    assert effects_of(effects, ev.Worsened) == [ev.Worsened(script.finding("xid-13").id, FaultClass.INFO)]


def test_nvml_event_and_log_line_count_once() -> None:
    script = ready()
    script.xid(95)
    script.feed(ev.DeviceEvent(8, script.epoch, pci=A, xid=95))
    assert script.finding("xid-95").count == 1


def test_nvml_event_replaces_missing_line() -> None:
    script = ready()
    (verdict,) = judged(script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-BBBB", xid=79)))
    assert (verdict.pci, verdict.lost) == (B, True)


def test_unidentified_lost_gpu_holds_node() -> None:
    script = ready()
    effects = script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-cccc", xid=79))
    assert effects_of(effects, ev.Ask) == [ev.Ask()]
    assert all(view.held for view in views(script.state, script.epoch))
    assert not judged(effects)
    (verdict,) = judged(script.sample(error=15))
    assert (verdict.pci, verdict.lost) == (A, True)
    assert script.state.of("", "xid-79") is None


def test_node_fault_is_not_attributed_to_older_failure() -> None:
    script = ready()
    script.samples(1, recovery_action=1)
    script.advance(120.0)
    script.xid(95, "")
    script.samples(3, recovery_action=1)
    assert script.finding("xid-95", "").blocks_start
    assert all(view.held for view in views(script.state, script.epoch))
    script.sample(gpu(A, recovery_action=1), gpu(B, recovery_action=1))
    assert script.state.of("", "xid-95") is None


def test_attribution_ignores_older_failure_after_restart() -> None:
    script = ready()
    script.xid(79)
    script.advance(120.0)
    script.xid(95, "")
    later = Script(*script.state.open.values())
    later.samples(2, error=15)
    assert later.finding("xid-79").lost and later.finding("xid-95", "").blocks_start


def test_all_unresolved_events_are_attributed() -> None:
    script = Script()
    script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-aaaa", xid=95))
    script.feed(ev.DeviceEvent(8, script.epoch, uuid="GPU-bbbb", xid=95))
    script.sample()
    assert script.state.of("", "xid-95") is None
    assert script.finding("xid-95", A) and script.finding("xid-95", B)


def test_other_event_types_are_no_xid() -> None:
    script = ready()
    assert not script.feed(ev.DeviceEvent(0x10, script.epoch, pci=A, xid=0))
    assert effects_of(script.feed(ev.DeviceEvent(0x8000, script.epoch, pci=A)), ev.Ask) == [ev.Ask((A,))]
    script.feed(ev.DeviceEvent(8, script.epoch, pci=A, xid=999))
    assert not script.state.open


# causes


def test_xid_45_is_linked_to_its_cause() -> None:
    script = ready()
    script.xid(45, B, caused_by=95)
    script.xid(95, A)
    script.xid(45, A)
    cause = script.finding("xid-95").id
    assert script.finding("xid-45", B).cause == cause
    assert script.finding("xid-45", A).cause == cause
    assert state(script, B) is GpuState.OK


def test_xid_45_alone_is_harmless() -> None:
    script = ready()
    effects = script.xid(45, pid=11)
    assert kinds(effects) == [ev.Opened]
    assert state(script) is GpuState.OK


@pytest.mark.parametrize(
    ("beside", "wanted"), [(94, FaultClass.APP), (95, FaultClass.RESET), (None, FaultClass.DRAIN_RESET)]
)
def test_xid_48_is_classified_by_94_or_95(beside: int | None, wanted: FaultClass) -> None:
    script = ready()
    script.xid(48)
    if beside is not None:
        script.xid(beside, pid=11)
    script.advance(3.0)
    assert script.finding("xid-48").fault_class is wanted


# applications


def test_own_process_is_judged_once() -> None:
    script = ready()
    effects = [*script.xid(13, pid=11), *script.xid(13, pid=11), *script.xid(43, pid=11)]
    assert judged(tuple(effects)) == [ev.Judge(A, script.finding("xid-13").id, FaultClass.APP, "Xid 13", (11,))]
    assert not effects_of(tuple(effects), ev.StopRouting)


def test_foreign_process_is_only_recorded() -> None:
    script = ready()
    assert not judged(script.xid(31, pid=4242))
    assert script.finding("xid-31").fault_class is FaultClass.INFO


def test_process_registered_after_fault_is_judged() -> None:
    script = ready()
    script.xid(31, pid=13)
    script.advance(1.0)
    effects = script.feed(ev.WorkersChanged(((A, 13, "llama"),)))
    assert [j.pids for j in judged(effects)] == [(13,)]
    script.xid(31, pid=14)
    script.advance(60.0)
    assert not judged(script.feed(ev.WorkersChanged(((A, 14, "llama"),))))


def test_fault_without_pid_targets_only_group() -> None:
    script = ready()
    effects = [*script.xid(43), *script.xid(43)]
    assert [(j.pci, j.pids, j.fault_class) for j in judged(tuple(effects))] == [(A, (), FaultClass.APP)]
    shared = Script()
    shared.feed(ev.WorkersChanged(((A, 11, "llama"), (A, 12, "qwen"))))
    assert not judged(shared.xid(43))


def test_driver_fault_does_not_blame_process() -> None:
    script = ready()
    script.xid(119, pid=11)
    script.advance(0.6)
    script.sample()
    assert [(j.fault_class, j.pids) for j in judged(script.advance(2.0))] == [(FaultClass.INFO, ())]


def test_two_app_faults_make_gpu_suspect() -> None:
    script = ready()
    script.xid(31, pid=11)
    script.advance(100.0)
    script.xid(13, pid=21)
    script.advance(10.0)
    assert script.state.of(A, "suspect") is None, "one burst"
    script.advance(3600.0)
    script.xid(31, pid=31)
    effects = script.advance(10.0)
    assert [j.fault_class for j in judged(effects)] == [FaultClass.DRAIN_RESET]
    assert effects_of(effects, ev.RunCanary) == [ev.RunCanary(A, 2)]
    script.feed(ev.CanaryEnded(2, (A,)))
    assert script.state.of(A, "suspect") is None
    script.samples(2)
    assert not views(script.state, script.epoch)[0].held


@pytest.mark.parametrize("has_worker_exited", [False, True])
def test_faults_of_unknown_processes_stop_no_worker_that_goes_on(has_worker_exited: bool) -> None:
    script = ready()
    script.xid(31, pid=21)
    script.advance(3600.0)
    script.xid(31, pid=31)
    if has_worker_exited:
        script.feed(ev.WorkersChanged(((A, 13, "llama"), (B, 14, "llama"))))
    verdicts = [verdict.fault_class for verdict in judged(script.advance(10.0))]
    assert verdicts == [FaultClass.DRAIN_RESET] * has_worker_exited


def test_gpu_that_gets_no_check_is_suspect_for_an_hour() -> None:
    script = ready()
    for pid in (11, 31):
        script.xid(31, pid=pid)
        script.advance(1800.0)
    assert script.state.of(A, "suspect") is not None
    script.advance(1900.0)
    script.samples(1)
    assert script.state.of(A, "suspect") is None and A in script.state.needs_canary


def test_shared_fault_makes_no_suspect() -> None:
    script = ready()
    for _ in range(2):
        script.xid(13, A)
        script.xid(13, B)
        script.advance(3600.0)
    assert not [f for f in script.state.open.values() if f.key == "suspect"]
