"""The cache-aware routing policy: the endpoint with the shortest expected time to the first token.

That time is the uncached and the queued tokens over the prefill rate, plus the wait for a slot. Three more terms stand
for what the choice costs later requests: a second copy of a prefix, a larger batch, and evictions.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from infctl.domain.model import Endpoint
from infctl.domain.routing.policies.least_loaded import least_loaded

WORTHWHILE = 128  # tokens: a shorter prefix saves less than one prefill step costs
ASSUMED_RATE = 10_000.0  # tokens per second, until an engine has measured one
STREAM_SECONDS = 10.0  # for which a request is assumed to hold its slot
# The costs to later requests, in tokens of prefill:
COPY = 4.0  # for each token that another endpoint has cached; the requests that use the prefix share this cost
FULL_BATCH = 8192.0  # for joining a full batch
SMALLEST_BATCH = 32  # one request in a smaller batch costs no more than in this one
EVICTION = 512.0  # for using a full cache while another has room


class CacheState(NamedTuple):
    """The prompt's `cached` tokens on an endpoint, the tokens `queued` for prefill, and the prefill `rate`, if known.

    `retention` is the time in seconds for which its cache keeps an unused block.
    """

    cached: int = 0
    queued: float = 0.0
    rate: float | None = None
    retention: float = math.inf


class Prompt(Protocol):
    """A prompt of `tokens` tokens, looked up in the prefix index."""

    tokens: int

    def states(self, endpoints: Sequence[Endpoint]) -> list[CacheState]: ...

    def popularity(self, tokens: int) -> int:
        """Count the recent requests that began with the prompt's first `tokens` tokens."""


def cache_aware(prompt: Prompt, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
    """Return the cheapest endpoint; the least loaded one if no prefix is cached and no cache is full."""
    states = prompt.states(endpoints)
    prefixes, _, rates, retentions = zip(*states, strict=True)
    longest, kept = max(prefixes), max(retentions)
    if longest < WORTHWHILE and min(retentions) == math.inf:
        return least_loaded(endpoints, load)
    copy = COPY / max(1, prompt.popularity(longest))
    measured = list(filter(None, rates))
    usual = sum(measured) / len(measured) if measured else ASSUMED_RATE
    new, costs = prompt.tokens - longest, []
    for endpoint, (cached, queued, rate, retention) in zip(endpoints, states, strict=True):
        running, slots = load.get(endpoint.launch, 0), endpoint.max_running or 1
        cost = (new + (longest - cached) * copy + queued) / (rate or usual)
        cost += FULL_BATCH * running / (slots if slots > SMALLEST_BATCH else SMALLEST_BATCH) / usual
        if retention < kept:
            cost += EVICTION * (1 - retention / kept) / usual
        if running >= slots:
            cost += STREAM_SECONDS * (running - slots + 1) / slots
        costs.append(cost)
    lowest = min(costs)
    return least_loaded([e for e, cost in zip(endpoints, costs, strict=True) if cost == lowest], load)
