"""Turns during which a virtual machine had its cores: where its host gives them to others, a p99 measures the host.

Kept true: whether a turn counts is decided by the kernel's steal time alone, never by a result, and for all
contestants of the turn together.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psutil

MOST_STOLEN = 0.02  # of the time of all cores


class Ticks(NamedTuple):
    """Seconds of all cores since the machine began."""

    stolen: float
    all: float


def ticks() -> Ticks:
    times = psutil.cpu_times()
    return Ticks(times.steal, sum(times) - times.guest - times.guest_nice)  # those two are in `user` and `nice`, too


@dataclass
class Calm:
    """`patience`: seconds that may still go into turns that do not count. After that every turn does."""

    patience: float
    repeated: int = 0
    counted: list[float] = field(default_factory=list)  # the share that was stolen of each

    def counts(self, before: Ticks, after: Ticks, seconds: float) -> bool:
        """Of a turn that took so long. False: it is to be repeated."""
        share = (after.stolen - before.stolen) / (after.all - before.all or 1.0)
        if share > MOST_STOLEN and seconds <= self.patience:
            self.patience -= seconds
            self.repeated += 1
            return False
        self.counted.append(share)
        return True

    def told(self) -> dict[str, Any]:
        """For a report's `machine`; `disturbed` turns were counted all the same."""
        return {
            "turns": len(self.counted),
            "repeated": self.repeated,
            "disturbed": sum(share > MOST_STOLEN for share in self.counted),
            "stolen": round(statistics.fmean(self.counted), 3),
        }


def line(told: dict[str, Any]) -> str:
    """What `Calm.told` says, for people."""
    said = f"the host took {told['stolen']:.1%} of the cores in {told['turns']} turns, {told['repeated']} were repeated"
    if told["disturbed"]:
        said += f"; {told['disturbed']} count although it took more than {MOST_STOLEN:.0%} of them"
    return said
