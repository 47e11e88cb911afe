"""How the group state machine reacts to GPU faults."""

from dataclasses import replace

import pytest

from infctl.domain.causes import Cause
from infctl.domain.group import events as ev
from infctl.domain.group.machine import Group, Phase, step
from tests.unit.domain.group.states import ALIVE_STATES, ENDING, POLICY, READY, after


def test_suspect_gpu_stops_routing_until_trusted() -> None:
    doubted, effects = step(READY, ev.DeviceDoubted("a-1", "xid-109 on GPU 0", "f1"), 10.0)
    assert doubted.phase is Phase.READY
    assert ev.PublishEndpoint("a-1", 4, "unfit") in effects
    assert ev.Announce("group.doubted", "a-1", "device: xid-109 on GPU 0", "f1") in effects
    published = after(doubted, ev.EndpointPublished("a-1", 4, "unfit"))
    trusted, effects = step(published, ev.DeviceTrusted("a-1"), 11.0)
    assert trusted.device == "" and ev.PublishEndpoint("a-1", 4, "ready") in effects


def test_good_health_does_not_clear_suspect_gpu() -> None:
    both = after(READY, ev.DeviceDoubted("a-1", "xid-109"), ev.HealthDoubted("a-1", "SchedulerStandsStill", "still"))
    trusted, effects = step(both, ev.HealthTrusted("a-1"), 10.0)
    assert trusted.device and not any(isinstance(e, ev.PublishEndpoint) and e.state == "ready" for e in effects)


@pytest.mark.parametrize("state", ALIVE_STATES)
def test_gpu_failure_kills_with_finding_id(state: Group) -> None:
    ended, effects = step(state, ev.DeviceFailed("a-1", Cause.DEVICE, "xid-79", fault_id="f7"), 10.0)
    assert ended.phase is Phase.ENDING and ended.wanted == state.wanted
    assert ev.KillLaunch("a-1", Cause.DEVICE) in effects
    assert ev.WriteFault("a-1", Cause.DEVICE, "xid-79", "f7") in effects
    assert not (ended.failures or ended.own), "what a GPU did is not held against the group"


def test_gpu_failure_with_grace_stops_and_relaunches() -> None:
    ended, effects = step(READY, ev.DeviceFailed("a-1", Cause.DEVICE, "xid-48", 30.0, "f7"), 10.0)
    assert ev.StopLaunch("a-1", 30.0) in effects and not any(isinstance(e, ev.KillLaunch) for e in effects)
    settled, effects = step(after(ended, ev.FaultWritten("a-1"), now=11.0), ev.LaunchGone("a-1"), 12.0)
    assert settled.phase is Phase.BACKOFF and any(isinstance(e, ev.SetTimer) and e.name == "relaunch" for e in effects)


def test_xid_has_separate_restart_budget() -> None:
    crashed = replace(READY, failures=(7.0, 8.0, 9.0))
    named = after(crashed, ev.DeviceFailed("a-1", Cause.XID, "xid-31 names pid 7"), now=10.0)
    assert named.failures == (7.0, 8.0, 9.0) and named.own == (10.0,)
    again = after(named, ev.FaultWritten("a-1"), ev.LaunchGone("a-1"), now=10.0)
    assert again.phase is Phase.BACKOFF, "three crashes and one Xid are not four crashes"
    spent = after(
        replace(READY, own=(6.0, 7.0, 8.0, 9.0, 9.5)), ev.DeviceFailed("a-1", Cause.XID, "xid-31"),
        ev.FaultWritten("a-1"), ev.LaunchGone("a-1"), now=10.0,
    )  # fmt: skip
    assert spent.phase is Phase.FAILED and "caused by a GPU" in spent.gave_up


def test_exit_on_suspect_gpu_blames_device() -> None:
    ended, effects = step(after(READY, ev.DeviceDoubted("a-1", "xid-79")), ev.ProcessExited("a-1", 7, "rank"), 10.0)
    assert ended.end_reason == Cause.DEVICE and "xid-79" in ended.end_evidence
    assert any(isinstance(e, ev.WriteFault) and e.reason == Cause.DEVICE for e in effects)


def test_exits_on_suspect_gpu_exhaust_budget() -> None:
    group = READY
    for at in range(1, POLICY.own_attempts + 2):
        doubted = step(group, ev.DeviceDoubted(group.launch, "xid-109"), float(at))[0]
        ended = after(doubted, ev.ProcessExited(group.launch, 7, "rank"), now=float(at))
        group = after(ended, ev.FaultWritten(group.launch), ev.LaunchGone(group.launch), now=float(at))
        if group.phase is Phase.FAILED:
            break
        group = replace(READY, own=group.own, failures=group.failures)
    assert group.phase is Phase.FAILED and at == POLICY.own_attempts + 1


def test_late_xid_corrects_notice_and_count() -> None:
    assert len(ENDING.failures) == 1
    corrected, effects = step(ENDING, ev.DeviceFailed("a-1", Cause.XID, "xid-31 names pid 101", fault_id="f7"), 10.5)
    assert effects == (ev.WriteFault("a-1", Cause.XID, "xid-31 names pid 101", "f7"),)
    assert corrected.failures == () and len(corrected.own) == 1 and corrected.fault_pending
    again, effects = step(corrected, ev.DeviceFailed("a-1", Cause.XID, "xid-31 names pid 101", fault_id="f7"), 10.6)
    assert again == corrected and effects == (), "said once"
