"""The conditions in a group's status, such as Live and Ready, each with the time of its last transition."""

from collections.abc import Sequence

from infctl.domain.group.health import HealthCondition
from infctl.domain.group.machine import ALIVE, Group, Phase
from infctl.store.records.cluster import Condition
from infctl.store.stamp import now_text

_STATUS_TEXTS = {True: "True", False: "False", None: "Unknown"}


def before_service(group: Group, processes: int) -> tuple[HealthCondition, ...]:
    """Return the conditions of a launch that has no health watch."""
    if group.phase not in ALIVE:
        live = HealthCondition("Live", False, "NoProcess")
    elif processes > 0:
        live = HealthCondition("Live", True, "ProcessesAlive")
    else:
        live = HealthCondition("Live", None, "NoProcess")
    return live, HealthCondition("Ready", False, f"Phase{group.phase.capitalize()}")


class ConditionTracker:
    """Tracks one group's conditions across launches."""

    def __init__(self) -> None:
        self._by_type: dict[str, Condition] = {}

    def update(self, group: Group, processes: int, findings: Sequence[HealthCondition] | None) -> list[Condition]:
        """Return the current conditions. `since` changes only with the status, not with the reason."""
        health = list(findings or before_service(group, processes))
        if findings and group.phase is not Phase.READY:
            health = [
                *(finding for finding in health if finding.type != "Ready"),
                HealthCondition("Ready", False, f"Phase{group.phase.capitalize()}"),
            ]
        by_type = {}
        for finding in health:
            status = _STATUS_TEXTS[finding.holds]
            old = self._by_type.get(finding.type)
            since = old.since if old is not None and old.status == status else now_text()
            by_type[finding.type] = Condition(
                type=finding.type, status=status, reason=finding.reason, message=finding.message, since=since
            )
        self._by_type = by_type
        return list(by_type.values())
