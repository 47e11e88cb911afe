"""Decides whether a drill must stop early.

A drill stops at the first failure that it did not cause. The launches that its faults end are known in advance.
"""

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


def stop(limits: Limits, state: DrillState) -> str:
    """Return why the drill must stop, or "" to continue."""
    if state.aborted:
        return state.aborted
    for launch, notice in state.ended.items():
        if launch not in state.expected:
            return f"a real fault: group/{notice.group} lost its launch {launch} ({notice.reason})"
    if state.spent:
        return f"the error budget of {state.spent} is exhausted; see infctl slo"
    if len(state.away) > limits.groups:
        names = ", ".join(f"group/{name}" for name in sorted(state.away))
        return f"drill limit exceeded: {names} are down at once, the limit is {limits.groups}"
    if state.seconds > limits.seconds:
        return f"the drill timed out after {limits.seconds:g} s"
    return ""
