"""Disruption budget: decides whether one more group of a pool may be drained.

A group that is not serving may always be drained. Groups that are being drained count as gone, and each drainer records
itself by compare-and-swap, so concurrent drains cannot exceed the budget.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.engine.embedding import group_role
from infctl.domain.model import Role


class Rule(StrEnum):
    """Why a voluntary disruption has to wait."""

    MIN_READY = "MinReady"
    BUDGET = "DisruptionBudget"
    REPLACEMENT = "Replacement"


@dataclass(frozen=True, slots=True)
class DisruptionBlock:
    rule: Rule
    why: str


REPLACE_FIRST = DisruptionBlock(Rule.REPLACEMENT, "the controller first starts another group, if there is room")


def count_complete_workers(roles: Iterable[str]) -> int:
    """Count complete workers: a prefill and a decode group together make one."""
    count = Counter(map(group_role, roles))
    return count[Role.UNIFIED] + min(count[Role.PREFILL], count[Role.DECODE])


def judge(
    group: str,
    *,
    pool: str,
    min_ready: int,
    budget: int,
    ready: Set[str],
    disrupted: Set[str],
    below_min: bool = False,
    holders: Mapping[str, str] | None = None,
) -> DisruptionBlock | None:
    """Return what blocks the drain of `group`, or None.

    `disrupted` are the groups being drained. `below_min`: the operator allows the pool to fall below its minimum.
    `holders` describes the operation on each disrupted group.
    """
    if group not in ready:
        return None
    if budget <= 0:
        return DisruptionBlock(Rule.BUDGET, f"pool/{pool} allows no disruption until budgets.disruptions is raised")
    others = disrupted - {group}
    if len(others) >= budget:
        names = ", ".join(f"group/{name}" for name in sorted(others))
        if holders:
            names += f" ({'; '.join(sorted({holders[name] for name in others}))})"
        return DisruptionBlock(Rule.BUDGET, f"pool/{pool} allows {budget} disrupted at once: {names}")
    ready_after = len(ready - others - {group})
    if ready_after < min_ready and not below_min:
        return DisruptionBlock(Rule.MIN_READY, f"pool/{pool} needs {min_ready} ready, {ready_after} would be left")
    return None
