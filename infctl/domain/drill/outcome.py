"""The result of one drill run: its verdict and the evidence for it."""

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.drill.model import Drill
from infctl.domain.drill.verdict import Check, Observations


@dataclass(frozen=True, slots=True)
class Mark:
    """A timeline entry, `at` seconds into the drill."""

    at: float
    what: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """`began` is in epoch seconds. `rate`: tokens received per interval of `every` seconds.

    `interrupted`: a signal stopped the drill, so no further drill should start.
    """

    drill: Drill
    seed: int
    where: str
    began: float
    seconds: float
    facts: Observations
    checks: Sequence[Check]
    marks: Sequence[Mark] = ()
    rate: Sequence[int] = ()
    every: float = 0.25
    interrupted: bool = False

    @property
    def proves(self) -> bool:
        """Whether the drill completed and its faults took effect."""
        return not self.facts.stopped and all(check.holds for check in self.checks if check.effect)

    @property
    def verdict(self) -> str:
        """`passed`, `failed`, or `stopped` for an incomplete run, which proves nothing."""
        if self.facts.stopped:
            return "stopped"
        return "passed" if all(check.holds for check in self.checks) else "failed"
