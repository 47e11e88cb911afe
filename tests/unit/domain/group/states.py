"""A group in each state of a launch, reached through the state machine itself."""

from infctl.domain.group import events as ev
from infctl.domain.group.machine import Group, RestartPolicy, step

POLICY = RestartPolicy(attempts=3, interval=100.0)


def after(group: Group, *events: ev.GroupEvent, now: float = 0.0) -> Group:
    for event in events:
        group, _ = step(group, event, now)
    return group


IDLE = after(Group("a", POLICY), ev.LeaseHeld(1))
CLAIMING = after(IDLE, ev.SpecApplied("v1"))
SPAWNING = after(CLAIMING, ev.LaunchClaimed("a-1", 4))
LOADING = after(SPAWNING, ev.Spawned("a-1", 100))
CANARY = after(LOADING, ev.EngineLoaded("a-1", 2))
PUBLISHING = after(CANARY, ev.CanaryPassed("a-1"))
READY = after(PUBLISHING, ev.EndpointPublished("a-1", 4))
ENDING = after(READY, ev.ProcessExited("a-1", 101, "scheduler_TP1"), now=10.0)
ALIVE_STATES = [SPAWNING, LOADING, CANARY, PUBLISHING, READY]
