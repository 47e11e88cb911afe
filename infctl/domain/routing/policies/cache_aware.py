"""The cache-aware routing policy: the endpoint on which a request is expected to wait least.

That time is the uncached and the queued tokens over the prefill rate, the wait for a slot, and what a slow worker adds
to the output. Four more terms stand for what the choice costs other requests: a second copy of a prefix, a larger
batch, a crowd on one copy, and evictions. A chat's next turn shares its prefix with no running request, so it stays.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from infctl.domain.model import Endpoint
from infctl.domain.routing.policies.least_loaded import least_loaded

WORTHWHILE = 128  # tokens: a shorter prefix saves less than one prefill step costs
ASSUMED_RATE = 10_000.0  # tokens per second, until an engine has measured one
# The costs to later requests, in tokens of prefill:
COPY = 4.0  # for each token that another endpoint has cached; the requests that use the prefix share this cost
FULL_BATCH = 8192.0  # for joining a full batch
SMALLEST_BATCH = 32  # one request in a smaller batch costs no more than in this one
LARGEST_BATCH = 256  # by default SGLang has thousands of slots, but its steps slow down long before they are taken
EVICTION = 512.0  # for using a full cache while another has room
# A prefix is stored once, but every decode step reads it for each request. By memory bandwidth and FLOPS, reading a
# token takes a large model about 1/2,000 of the time to prefill it. Two requests delay each other for some 250 steps:
CROWDING = 2 * 250 / 2000  # for each token of the prefix, and each request that already runs with it


class CacheState(NamedTuple):
    """The prompt's `cached` tokens on an endpoint, the tokens `queued` for prefill, and the prefill `rate`, if known.

    `retention` is the time in seconds for which its cache keeps an unused block. `decode_delay` is how many seconds
    longer than its peers the endpoint would take for the output. `sharers` running requests begin with all of the
    `cached` tokens.
    """

    cached: int = 0
    queued: float = 0.0
    rate: float | None = None
    retention: float = math.inf
    decode_delay: float = 0.0
    sharers: int = 0


class Prompt(Protocol):
    """A prompt of `tokens` tokens, looked up in the prefix index. Its model's streams last `stream_seconds`."""

    tokens: int
    stream_seconds: float

    def states(self, endpoints: Sequence[Endpoint]) -> list[CacheState]: ...

    def popularity(self, tokens: int) -> int:
        """Count the recent requests that began with the prompt's first `tokens` tokens. A burst of one counts once."""


def cache_aware(prompt: Prompt, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
    """Return the cheapest endpoint: the least loaded one if it delays nothing, and no cache makes a difference."""
    states = prompt.states(endpoints) if prompt.tokens >= WORTHWHILE else ()
    if all(state.cached < WORTHWHILE and state.retention == math.inf for state in states):
        emptiest = least_loaded(endpoints, load)
        (state,) = prompt.states([emptiest])
        if state.queued < WORTHWHILE and not state.decode_delay:
            return emptiest
    costs = estimate_costs(prompt, endpoints, load)
    lowest = min(costs)
    return least_loaded([e for e, cost in zip(endpoints, costs, strict=True) if cost == lowest], load)


def estimate_costs(prompt: Prompt, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> list[float]:
    """Return each endpoint's cost in seconds."""
    states = prompt.states(endpoints)
    prefixes, _, rates, retentions, _, _ = zip(*states, strict=True)
    longest_prefix = max(prefixes)
    longest_retention = max(retentions)
    copy = COPY / max(1, prompt.popularity(longest_prefix))
    measured = list(filter(None, rates))
    usual_rate = sum(measured) / len(measured) if measured else ASSUMED_RATE
    new_tokens = prompt.tokens - longest_prefix
    lowest_fill = None
    costs = []
    for endpoint, (cached, queued, rate, retention, decode_delay, sharers) in zip(endpoints, states, strict=True):
        running = load.get(endpoint.launch, 0)
        slots = endpoint.max_running or 1
        cost = decode_delay + (new_tokens + (longest_prefix - cached) * copy + queued) / (rate or usual_rate)
        cost += FULL_BATCH * min(running, slots) / min(max(slots, SMALLEST_BATCH), LARGEST_BATCH) / usual_rate
        if sharers and cached == longest_prefix:
            # Only the load beyond the emptiest endpoint's counts: among equally busy ones, a copy speeds nothing up.
            if lowest_fill is None:
                lowest_fill = min(load.get(e.launch, 0) / (e.max_running or 1) for e in endpoints)
            cost += CROWDING * cached * min(sharers, running - lowest_fill * slots) / usual_rate
        if retention < longest_retention:
            cost += EVICTION * (1 - retention / longest_retention) / usual_rate
        if running >= slots:
            cost += prompt.stream_seconds * (running - slots + 1) / slots
        costs.append(cost)
    return costs
