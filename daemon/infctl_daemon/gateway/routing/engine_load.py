"""The load that an engine reports."""

import msgspec


class PairLoad(msgspec.Struct, frozen=True):
    """A prefill worker's requests that wait for their decode worker, and those whose KV it is sending."""

    mode: str = ""
    prefill_bootstrap_queue_reqs: int = 0
    prefill_inflight_queue_reqs: int = 0


class QueueLoad(msgspec.Struct, frozen=True):
    grammar: int = 0  # requests whose grammar is being compiled


class EngineLoad(msgspec.Struct):
    """One scheduler in `/v1/loads`; `timestamp` is by its own clock."""

    timestamp: float
    num_running_reqs: int = 0
    num_waiting_reqs: int = 0
    # sums over decode steps of 1, batch size, microseconds, size squared, size times microseconds, and tokens
    decode_moments: list[float] | None = None  # null before the first step
    total_prefill_uncached_tokens: float | None = None
    total_prefill_busy_us: float | None = None
    num_waiting_uncached_tokens: float | None = None
    max_total_num_tokens: int | None = None
    token_usage: float | None = None  # the share of KV memory in use, without what may be evicted
    num_prealloc_ready_tokens: float | None = None  # decode workers: prompt tokens waiting for KV memory
    dp_rank: int | None = None
    disaggregation: PairLoad | None = None
    queues: QueueLoad | None = None
    num_used_tokens: int = 0
