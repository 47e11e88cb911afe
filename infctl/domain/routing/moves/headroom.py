"""A gateway's quick estimate of whether the cluster would survive the loss of its busiest group.

Coarser than `capacity`, which `infctl plan` uses: it sums the survivors' slots, rates and caches. It
is optimistic, so an alert based on it is not a false alarm.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from infctl.domain.routing.moves.slices import RECOVERY_PREFILL_SHARE

RESUME_WITHIN_SECONDS = 10.0  # seconds for all streams to resume, as in `infctl plan`


class GroupUsage(NamedTuple):
    """A ready group's load, slots and prefill tokens/s (None: not measured). Built for every group at each scrape.

    Its live conversations have `context_tokens`, and its caches can keep `cache_tokens` (0: unknown).
    """

    model: str
    streams: int
    tokens: int
    places: int
    rate: float | None = None
    context_tokens: int = 0
    cache_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Headroom:
    """`seconds` until the busiest group's streams would resume; 0 if no rate is known."""

    survives: bool = True
    seconds: float = 0.0


def headroom(usages: Iterable[GroupUsage]) -> Headroom:
    """Simulate losing the busiest group of each model and return the worst case."""
    by_model: dict[str, list[GroupUsage]] = defaultdict(list)
    for group in usages:
        by_model[group.model].append(group)
    survives = True
    longest = 0.0
    for groups in by_model.values():
        lost = max(groups, key=lambda group: (group.tokens, group.streams, group.places))
        survivors = list(groups)
        survivors.remove(lost)
        rates = [group.rate for group in groups if group.rate]
        rate = sum(group.rate or min(rates) for group in survivors) if rates else 0.0
        seconds = lost.tokens / (rate * RECOVERY_PREFILL_SHARE) if rate else 0.0
        free = sum(max(0, group.places - group.streams) for group in survivors)
        survives &= bool(survivors) and lost.streams <= free and seconds <= RESUME_WITHIN_SECONDS
        if all(group.cache_tokens for group in groups):
            caches = [group.cache_tokens for group in groups]
            survives &= sum(group.context_tokens for group in groups) <= sum(caches) - max(caches)
        longest = max(longest, seconds)
    return Headroom(survives, longest)
