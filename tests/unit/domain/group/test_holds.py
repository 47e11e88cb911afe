"""Drain holds: a held group keeps serving until it is stopped, and is not restarted."""

from dataclasses import replace

from infctl.domain.group import events as ev
from infctl.domain.group.machine import Phase, step
from tests.unit.domain.group.states import READY


def test_held_group_serves_but_is_not_relaunched() -> None:
    held, effects = step(READY, ev.GroupHeld(), 50.0)
    assert (held.phase, held.wanted, effects) == (Phase.READY, "", ())
    ending, _ = step(held, ev.ProcessExited("a-1", 7, "scheduler"), 51.0)
    fault, _ = step(ending, ev.FaultWritten("a-1"), 51.0)
    gone, effects = step(fault, ev.LaunchGone("a-1"), 52.0)
    assert gone.phase is Phase.IDLE
    assert not any(isinstance(e, ev.SetTimer | ev.ClaimLaunch) for e in effects)
    again, _ = step(gone, ev.SpecApplied("v1"), 60.0)
    assert again.phase is Phase.CLAIMING


def test_released_hold_restores_state() -> None:
    held, _ = step(READY, ev.GroupHeld(), 50.0)
    assert step(held, ev.SpecApplied(READY.wanted), 51.0) == (READY, ())


def test_drained_launch_stops_without_failure() -> None:
    held, _ = step(READY, ev.GroupHeld(), 50.0)
    ending, effects = step(held, ev.LaunchDrained("a-1", "drained", 12.5), 51.0)
    assert ending.phase is Phase.ENDING and ending.failures == READY.failures
    assert effects[:2] == (ev.StopLaunch("a-1", 12.5), ev.WriteFault("a-1", "drained", "planned"))
    assert step(READY, ev.LaunchDrained("a-0", "drained", 1.0), 51.0) == (READY, ())


def test_held_group_without_launch_goes_idle() -> None:
    for phase in (Phase.BACKOFF, Phase.FAILED, Phase.CLAIMING):
        held, _ = step(replace(READY, phase=phase), ev.GroupHeld(), 50.0)
        assert (held.phase, held.wanted) == (Phase.IDLE, "")
