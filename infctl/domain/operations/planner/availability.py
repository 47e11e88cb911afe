"""Decides whether serving groups may be drained, counting the drains of the current plan.

The daemons enforce `minReady` and the disruption budget again. The rules here are stricter, so a drain seldom waits.
"""

from collections import Counter
from collections.abc import Mapping, Sequence, Set

from infctl.domain.model import Role
from infctl.domain.operations.planner.cluster import Group
from infctl.domain.operations.planner.nodes import Nodes
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.spec import PoolSpec

PARTNER: Mapping[str, str] = {Role.PREFILL: Role.DECODE, Role.DECODE: Role.PREFILL}
Counts = Counter[tuple[str, str]]  # groups by role and template hash


class Availability:
    """A group is available if it is ready, is not being drained or `unproven`, and has a partner if it needs one."""

    def __init__(
        self, spec: PoolSpec, groups: Sequence[Group], roles: Mapping[str, Replicas], unproven: Set[str], nodes: Nodes
    ) -> None:
        self._spec = spec
        self._roles = roles
        serving = [group for group in groups if group.ready and not group.drained_by]
        self._ready = Counter(group.role for group in serving)
        self._hand_written = Counter(group.role for group in serving if not group.template_hash)
        self._healthy = {group.name for group in serving if group.template_hash} - unproven
        self._counts: Counts = Counter((g.role, g.template_hash) for g in serving if g.name in self._healthy)
        self._staying = {(group.role, group.template_hash) for group in groups if not group.drained_by}
        draining = [group for group in groups if group.drained_by and not group.stopped]
        self._refusals: dict[tuple[object, ...], str] = {}  # large pools ask about thousands of equal groups
        self.disrupted = [group for group in draining if group.hosts[0].node not in nodes.missing]
        self.budget = spec.disruptions - len(self.disrupted)

    def __contains__(self, group: Group) -> bool:
        return group.name in self._healthy and _is_paired(self._counts, group.role, group.template_hash)

    def refusal(self, groups: Sequence[Group], unavailable: int = 0) -> str:
        """Say why these groups must keep serving if each role may be `unavailable` groups short, or return ""."""
        key = (unavailable, *((g.role, g.template_hash, g.ready, g.name in self._healthy) for g in groups))
        if key not in self._refusals:
            self._refusals[key] = self._find_refusal(groups, unavailable)
        return self._refusals[key]

    def _find_refusal(self, groups: Sequence[Group], unavailable: int) -> str:
        counts_after = self._counts - Counter((g.role, g.template_hash) for g in groups if g.name in self._healthy)
        # a group whose revision has lost the other role serves nothing
        lost = Counter(
            g.role for g in groups if g.ready and (PARTNER.get(g.role, g.role), g.template_hash) in self._staying
        )
        min_ready = self._spec.min_ready
        for role, replicas in self._roles.items():
            if replicas.spec is None:
                continue
            usable_after = self._count_usable(counts_after, role)
            shrinks = usable_after < self._count_usable(self._counts, role)
            ready = usable_after + self._hand_written[role] if shrinks else self._ready[role] - lost[role]
            ready_needed = min(min_ready, replicas.desired + self._hand_written[role])
            if (shrinks or lost[role]) and ready < ready_needed:
                return f"minReady is {min_ready}"
            if shrinks and usable_after < replicas.wanted - unavailable:
                return f"maxUnavailable is {unavailable}"
        return ""

    def withdraw(self, group: Group) -> bool:
        """Count the group as being drained. Return whether that leaves its role below `minReady`."""
        if not group.ready:
            return False
        self.budget -= 1
        self._refusals.clear()
        self._ready[group.role] -= 1
        if group.name in self._healthy:
            self._healthy.remove(group.name)
            self._counts[group.role, group.template_hash] -= 1
        return self._ready[group.role] < self._spec.min_ready

    def _count_usable(self, counts: Counts, role: str) -> int:
        """Count the available groups of a role, and those of removed roles that do its work for now."""
        removed = {name for name, replicas in self._roles.items() if replicas.spec is None}
        roles = {role} | (removed - {Role.PREFILL})
        return sum(n for (name, revision), n in counts.items() if name in roles and _is_paired(counts, name, revision))


def _is_paired(counts: Counts, role: str, template_hash: str) -> bool:
    return role not in PARTNER or counts[PARTNER[role], template_hash] > 0
