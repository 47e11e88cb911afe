"""A gateway's quick estimate of whether the cluster would survive the loss of its busiest group.

Coarser than `capacity`, which `infctl plan` uses: it sums the survivors' slots and rates and ignores the KV cache. It
is optimistic, so an alert based on it is not a false alarm.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

WITHIN = 10.0  # seconds for all streams to resume, as in `infctl plan`


class GroupUsage(NamedTuple):
    """A ready group's load, slots and prefill tokens/s (None: not measured). Built for every group at each scrape."""

    model: str
    streams: int
    tokens: int
    places: int
    rate: float | None = None


@dataclass(frozen=True, slots=True)
class Headroom:
    """`seconds` until the busiest group's streams would resume; 0 if no rate is known."""

    survives: bool = True
    seconds: float = 0.0


def headroom(carriers: Iterable[GroupUsage]) -> Headroom:
    """Simulate losing the busiest group of each model and return the worst case."""
    by_model: dict[str, list[GroupUsage]] = defaultdict(list)
    for one in carriers:
        by_model[one.model].append(one)
    survives = True
    longest = 0.0
    for groups in by_model.values():
        lost = max(groups, key=lambda one: (one.tokens, one.streams, one.places))
        left = list(groups)
        left.remove(lost)
        known = [one.rate for one in groups if one.rate]
        rate = sum(one.rate or min(known) for one in left) if known else 0.0
        seconds = lost.tokens / rate if rate else 0.0
        free = sum(max(0, one.places - one.streams) for one in left)
        survives &= bool(left) and lost.streams <= free and seconds <= WITHIN
        longest = max(longest, seconds)
    return Headroom(survives, longest)
