"""Decides whether a drill must stop early.

A drill stops at the first failure that it did not cause. The launches that its faults end are known in advance.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from infctl.domain.drill.model import Limits


@dataclass(frozen=True, slots=True)
class EndedLaunch:
    group: str
    reason: str


@dataclass(frozen=True, slots=True)
class DrillState:
    """The elapsed time, the launches that `ended` and those `expected` to, the groups without an endpoint (`away`), an
    operator's abort, and the objective whose error budget is `spent`."""

    seconds: float = 0.0
    ended: Mapping[str, EndedLaunch] = field(default_factory=dict)
    expected: frozenset[str] = frozenset()
    away: frozenset[str] = frozenset()
    aborted: str = ""
    spent: str = ""


def stop(limits: Limits, course: DrillState) -> str:
    """Return why the drill must stop, or "" to continue."""
    if course.aborted:
        return course.aborted
    for launch, notice in course.ended.items():
        if launch not in course.expected:
            return f"a real fault: group/{notice.group} lost its launch {launch} ({notice.reason})"
    if course.spent:
        return f"the error budget of {course.spent} is exhausted; see infctl slo"
    if len(course.away) > limits.groups:
        names = ", ".join(f"group/{name}" for name in sorted(course.away))
        return f"drill limit exceeded: {names} are down at once, the limit is {limits.groups}"
    if course.seconds > limits.seconds:
        return f"the drill timed out after {limits.seconds:g} s"
    return ""
