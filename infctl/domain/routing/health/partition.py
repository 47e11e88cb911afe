"""Detects a gateway's own network failure: connections to many groups break at the same time (R6).

The loss of a single host does not count. Workers get the benefit of the doubt for `HOLD_SECONDS` and then not again for
a while, or unreachable groups would get requests forever.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

from infctl.domain.routing.health.circuit_breaker import too_many

# Enough for the resets of one network fault to arrive. Each report of a real crash is delayed by as much.
SIMULTANEOUS_SECONDS = 0.25
HOLD_SECONDS = 5.0  # outlasts a reconnect; workers that are really dead get requests for no longer than this
COOLDOWN_SECONDS = 60.0  # far above the hold, so that groups which stay unreachable are avoided most of the time


@dataclass(frozen=True, slots=True)
class PartitionDetector:
    """Recent connection failures by group, and until when they are ignored. Times are monotonic seconds."""

    recent_failures: Mapping[str, float] = field(default_factory=dict)
    until: float = -inf

    def holds(self, now: float) -> bool:
        return now < self.until

    def record_failure(self, group: str, now: float, hosts: Mapping[str, str]) -> PartitionDetector:
        """Record a failed connection to `group`; `hosts` maps every group to its host."""
        recent = {
            name: at for name, at in self.recent_failures.items() if now - at <= SIMULTANEOUS_SECONDS and name in hosts
        }
        recent[group] = now
        one_host = len({hosts.get(name) for name in recent}) == 1 and len(set(hosts.values())) > 1
        if not too_many(len(recent), len(hosts)) or one_host or now < self.until + COOLDOWN_SECONDS:
            return PartitionDetector(recent, self.until)
        return PartitionDetector(recent, now + HOLD_SECONDS)
