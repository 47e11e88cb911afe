"""Repeats benchmark rounds that were disturbed by CPU steal time on a virtual machine.

Invariant: only the kernel's steal time decides whether a round counts, never a result, and it decides for all
contestants together.
"""

import statistics
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psutil

MAX_STEAL = 0.02  # share of all cores' time


class Ticks(NamedTuple):
    """CPU seconds since boot, summed over all cores."""

    stolen: float
    all: float


def ticks() -> Ticks:
    times = psutil.cpu_times()
    return Ticks(times.steal, sum(times) - times.guest - times.guest_nice)  # guest time is also in `user` and `nice`


@dataclass
class StealFilter:
    """`budget` is the time left for repeating rounds, in seconds. Once it is used up, every round counts."""

    budget: float
    repeated: int = 0
    counted: list[float] = field(default_factory=list)  # the steal share of each counted round

    def counts(self, before: Ticks, after: Ticks, seconds: float) -> bool:
        """Return whether a round that took `seconds` counts; if not, the caller repeats it."""
        share = (after.stolen - before.stolen) / (after.all - before.all or 1.0)
        if share > MAX_STEAL and seconds <= self.budget:
            self.budget -= seconds
            self.repeated += 1
            return False
        self.counted.append(share)
        return True

    def summary(self) -> dict[str, Any]:
        """Summarise the rounds for a report. `disturbed` ones were counted despite high steal time."""
        return {
            "turns": len(self.counted),
            "repeated": self.repeated,
            "disturbed": sum(share > MAX_STEAL for share in self.counted),
            "stolen": round(statistics.fmean(self.counted), 3),
        }


def line(summary: dict[str, Any]) -> str:
    """Format the result of `StealFilter.summary`."""
    text = f"steal time {summary['stolen']:.1%} over {summary['turns']} rounds, {summary['repeated']} repeated"
    if summary["disturbed"]:
        text += f"; {summary['disturbed']} counted despite more than {MAX_STEAL:.0%}"
    return text
