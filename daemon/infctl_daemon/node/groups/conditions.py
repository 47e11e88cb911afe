"""The conditions in a group's status, such as Live and Ready, each with the time of its last transition."""

from __future__ import annotations

from collections.abc import Sequence

from infctl.domain.group.health import HealthCondition
from infctl.domain.group.machine import ALIVE, Group, Phase
from infctl.store.records import Condition
from infctl.store.stamp import now_text

_ANSWER = {True: "True", False: "False", None: "Unknown"}


def before_service(group: Group, processes: int) -> tuple[HealthCondition, ...]:
    """Return the conditions of a launch that has no health watch."""
    alive = group.phase in ALIVE and processes > 0
    live = HealthCondition(
        "Live", alive or None if group.phase in ALIVE else False, "ProcessesAlive" if alive else "NoProcess"
    )
    return live, HealthCondition("Ready", False, f"Phase{group.phase.capitalize()}")


class ConditionTracker:
    """Tracks one group's conditions across launches."""

    def __init__(self) -> None:
        self._known: dict[str, Condition] = {}

    def now(self, group: Group, processes: int, findings: Sequence[HealthCondition] | None) -> list[Condition]:
        """Return the current conditions. `since` changes only with the status, not with the reason."""
        found = list(findings or before_service(group, processes))
        if findings and group.phase is not Phase.READY:
            found = [
                *(f for f in found if f.type != "Ready"),
                HealthCondition("Ready", False, f"Phase{group.phase.capitalize()}"),
            ]
        made = {}
        for one in found:
            answer = _ANSWER[one.holds]
            old = self._known.get(one.type)
            since = old.since if old is not None and old.status == answer else now_text()
            made[one.type] = Condition(
                type=one.type, status=answer, reason=one.reason, message=one.message, since=since
            )
        self._known = made
        return list(made.values())
