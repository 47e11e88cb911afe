"""The ways back for a failed group: its retry timer, and the verdict that a request caused its crashes."""

import pytest

from infctl.domain.causes import Cause
from infctl.domain.group import events as ev
from infctl.domain.group.machine import Group, Phase, RestartPolicy, step


class Script:
    def __init__(self, *, retry_failed: bool = True) -> None:
        self.group = Group("a", RestartPolicy(count_in_a_row=True, retry_failed=retry_failed))
        self.now = 0.0
        self.timer: ev.SetTimer | None = None
        self.feed(ev.LeaseHeld(1), ev.SpecApplied("v1"))

    def feed(self, *events: ev.GroupEvent) -> None:
        for event in events:
            self.group, effects = step(self.group, event, self.now)
            for effect in effects:
                if isinstance(effect, ev.SetTimer) and effect.name in ("retry", "relaunch"):
                    self.timer = effect

    def fail(self, cause: Cause = Cause.CRASH, *, served: float = 0.0) -> str:
        """Wait for the next launch, end it after it has served that long, and return its name."""
        if self.timer:
            self.now += self.timer.delay
            self.feed(ev.TimerFired(self.timer.name, ""))
            self.timer = None
        assert self.group.phase is Phase.CLAIMING
        generation = self.group.generation + 1
        launch = f"a-{generation}"
        self.feed(ev.LaunchClaimed(launch, generation), ev.Spawned(launch, 1))
        if served:
            self.feed(ev.EngineLoaded(launch, 1), ev.CanaryPassed(launch), ev.EndpointPublished(launch, generation))
            self.now += served
        self.feed(ev.ProcessExited(launch, 1, "main", cause=cause), ev.FaultWritten(launch), ev.LaunchGone(launch))
        return launch


@pytest.mark.parametrize("cause", [Cause.CRASH, Cause.MODEL_MISSING, Cause.MODEL_REFUSED, Cause.XID])
def test_retries_back_off_until_one_serves(cause: Cause) -> None:
    script = Script()
    script.fail(served=1.0)
    while script.group.phase is not Phase.FAILED:
        script.fail(cause)
    for delay in (15, 30, 60, 120, 240, *[300] * 50):
        assert script.timer.delay == pytest.approx(delay, rel=0.11)
        script.fail(cause)
        assert script.group.phase is Phase.FAILED
    assert len(script.group.ended) < 10
    script.fail(served=1.0)
    assert script.group.phase is Phase.BACKOFF
    script.fail(Cause.MODEL_REFUSED, served=300.0)
    assert script.timer.delay < 20


def test_changed_spec_has_not_served() -> None:
    script = Script()
    script.fail(served=1.0)
    script.feed(ev.SpecApplied("v2"))
    script.fail(Cause.ARGUMENTS_REFUSED)
    assert script.timer.delay > 250


def test_retries_can_be_turned_off() -> None:
    script = Script(retry_failed=False)
    script.fail(Cause.MODEL_REFUSED, served=1.0)
    script.feed(ev.TimerFired("retry", ""))
    assert script.timer is None and script.group.phase is Phase.FAILED


def test_daemons_own_limits_use_no_budget() -> None:
    script = Script()
    for _ in range(20):
        script.fail(Cause.DAEMON_LIMIT)
    assert script.group.phase is Phase.BACKOFF and not script.group.failures


@pytest.mark.parametrize("crashes", [5, 6])
def test_poison_crashes_leave_the_budget_and_the_backoff(crashes: int) -> None:
    script = Script()
    launches = [script.fail(served=1.0) for _ in range(crashes)]
    script.now += 1.0
    found = ev.PoisonFound(("b-1", *launches[1:]))
    script.feed(found, found)
    assert script.group.phase is Phase.BACKOFF and len(script.group.failures) == 1
    assert script.timer.delay == pytest.approx(1.0, abs=0.2)
