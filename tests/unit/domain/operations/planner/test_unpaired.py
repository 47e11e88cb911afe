"""A rollout does not go on to groups whose pairs fail the canary, although they fail no request."""

from types import SimpleNamespace

from infctl.domain.operations.planner.cluster import Load
from infctl.domain.operations.planner.regression import find_regression
from infctl.domain.operations.planner.timers import Memory, Timers


def judged(unpaired_at, seconds):
    memory, found = Memory(), []
    for now in range(0, seconds, 10):
        load = Load(unpaired=int(unpaired_at(now)))
        group = SimpleNamespace(name="g", ready=True, load=load, restarts=0, message="", phase="ready")
        timers = Timers(memory, now)
        regression = find_regression([SimpleNamespace(new=[group], old=[], trouble=())], timers, "rollout")
        memory = timers.memory()
        found.append(regression and regression.proven)
    return found


def test_it_waits_and_then_fails():
    assert judged(lambda now: True, 70) == [False] * 6 + [True]


def test_it_goes_on_once_a_pair_has_passed():
    assert judged(lambda now: now < 20, 40) == [False, False, None, None]
