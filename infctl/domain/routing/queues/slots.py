"""How much work an engine gets: what it can run, and a margin that keeps its batches full (ADR 19)."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from infctl.domain.model import Endpoint, Role
from infctl.domain.request.prefill import CHUNK

# A slot stays empty for about this long between a stream's last token and the arrival of the next request.
REFILL_STEPS = 1.5
REFILL_SECONDS = 0.01
NEGLIGIBLE_IDLE_SHARE = 0.04  # not worth a request in the engine's queue, where priorities do not apply
PREFILL_AHEAD_SECONDS = 1.0  # work until the next load report
MIN_PREFILL_AHEAD_TOKENS = 4096  # smaller steps would leave a GPU partly idle
RESERVED_OUTPUT_TOKENS = 4096  # the most that SGLang sets aside for a request's output
DECODING_PER_WAITING = 8  # a few may wait, to use the KV of requests that stop early


class MeanStream(NamedTuple):
    """The `seconds` for which a model's recent streams held a slot, and their output `tokens`."""

    seconds: float = 10.0
    tokens: float = 256.0
    samples: int = 0

    def add(self, seconds: float, tokens: int) -> MeanStream:
        weight = max(0.1, 1 / (self.samples + 1))
        return MeanStream(
            seconds=self.seconds + (seconds - self.seconds) * weight,
            tokens=self.tokens + (tokens - self.tokens) * weight,
            samples=self.samples + 1,
        )


def count_slots(endpoint: Endpoint, mean: MeanStream) -> int:
    """Return how many requests the endpoint may have from all gateways. Only short streams need a margin."""
    idle_share = min(1.0, REFILL_STEPS / max(1.0, mean.tokens) + REFILL_SECONDS / max(REFILL_SECONDS, mean.seconds))
    if endpoint.role is Role.PREFILL:
        idle_share = 1.0  # a request also waits there for its decode worker, and for the transfer
    elif endpoint.role is Role.DECODE:
        idle_share += 0.25  # those that are still being prefilled
    margin = endpoint.max_running * idle_share
    rounded = math.floor(margin) if idle_share <= NEGLIGIBLE_IDLE_SHARE else math.ceil(margin)
    return endpoint.max_running + min(rounded, endpoint.max_queued)


def has_prefill_backlog(*, waiting: int, tokens: float, rate: float | None) -> bool:
    """Check whether `waiting` requests with so many uncached `tokens` keep a scheduler busy until more can arrive."""
    enough = max(MIN_PREFILL_AHEAD_TOKENS, rate * PREFILL_AHEAD_SECONDS) if rate else 2 * CHUNK
    return waiting >= 2 and tokens >= enough


def is_short_of_kv(*, waiting: int, decoding: int, reserved: float, kv_tokens: int) -> bool:
    """Check whether a scheduler's requests may fill its KV cache, and a few already wait there.

    `reserved` must count a shared prefix once: while this holds, requests enter a few at a time, and short ones end
    before a batch can form. It is still too high where requests stop early.
    """
    return 0 < kv_tokens <= reserved and waiting > decoding // DECODING_PER_WAITING


class Demand(NamedTuple):
    """A gateway's running and waiting `streams` of one model and rank. `weight` is the sum of their keys' weights."""

    rank: int
    streams: int
    weight: float = 1.0


def share_slots(slots: int, rank: int, own: Sequence[Demand], peers: Sequence[Demand]) -> int:
    """Return how many of a pool's slots a gateway may use before its requests of this rank yield to its peers'.

    Lower ranks get all they want, and the rest is shared by weight. Every gateway may use one slot, so that an outdated
    report cannot keep it from an idle pool.
    """
    slots_left: float = slots - sum(demand.streams for demand in (*own, *peers) if demand.rank < rank)
    own_weight = sum(demand.weight for demand in own if demand.rank == rank) or 1.0
    rivals = [demand for demand in peers if demand.rank == rank and demand.weight > 0]
    weight = own_weight + sum(demand.weight for demand in rivals)
    for demand in sorted(rivals, key=lambda demand: demand.streams / demand.weight):
        slots_left -= min(demand.streams, slots_left * demand.weight / weight)
        weight -= demand.weight
    own_before = sum(demand.streams for demand in own if demand.rank < rank)
    return max(1, own_before + round(slots_left))
