"""Counts a replay's carried ids in its repetition, presence and frequency penalties."""

from __future__ import annotations

from collections import Counter
from typing import Any

from infctl_engine.replay import Hooks, Original, carried, restoring


def reset_history(original: Original, pool: Any, reqs: Any, *args: Any, **kwargs: Any) -> Any:
    """Put the carried ids before the output from which SGLang 1.0 rebuilds the counts at each admission."""
    result = original(pool, reqs, *args, **kwargs)
    for req in filter(carried, reqs):
        with restoring(req):
            if (index := req.penalty_index) is None:
                continue
            pool.pending_init[index][:0] = carried(req)
            # The history also counts towards min_new_tokens, from which the gateway has already subtracted it.
            min_new_tokens = req.sampling_params.min_new_tokens
            if min_new_tokens and (params := pool.pending_params.get(index)):
                pool.pending_params[index] = params._replace(min_new_tokens=min_new_tokens + len(carried(req)))
    return result


def build_sampling_info(original: Original, cls: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
    """Fill the replays' rows in the penalty tables of a new batch of SGLang 0.5."""
    info = original(cls, batch, *args, **kwargs)
    for row, req in enumerate(batch.reqs):
        if carried(req):
            with restoring(req):
                # With speculative decoding it counts only one token of each step, which no replay can reproduce.
                if batch.spec_algorithm.is_none():
                    _fill_row(info.penalizer_orchestrator, row, req, lag=int(batch.enable_overlap))
    return info


def _fill_row(orchestrator: Any, row: int, req: Any, lag: int) -> None:
    """The overlap scheduler's counts lag by one token, and begin with the last one of the prompt."""
    import torch
    from sglang.srt.sampling import penaltylib

    if not orchestrator.is_required:
        return
    end = len(req.origin_input_ids) - lag
    counts = Counter(token for token in req.origin_input_ids[end - len(carried(req)) : end] if token < req.vocab_size)
    ids = torch.tensor(list(counts), dtype=torch.int64, device=orchestrator.device)
    params = req.sampling_params
    penalizers = orchestrator.penalizers
    if (penalizer := penalizers[penaltylib.BatchedRepetitionPenalizer]).is_prepared():
        penalizer.cumulated_repetition_penalties[row, ids] = params.repetition_penalty
    if (penalizer := penalizers[penaltylib.BatchedPresencePenalizer]).is_prepared():
        penalizer.cumulated_presence_penalties[row, ids] = params.presence_penalty
    if (penalizer := penalizers[penaltylib.BatchedFrequencyPenalizer]).is_prepared():
        times = torch.tensor(list(counts.values()), dtype=torch.float32, device=ids.device)
        penalizer.cumulated_frequency_penalties[row, ids] = times * params.frequency_penalty


def count_last_tokens(original: Original, batch: Any, *args: Any, **kwargs: Any) -> Any:
    """Make that lag always one token. In SGLang 0.5 it varies with other traffic, and so would a replay."""
    if batch.enable_overlap and batch.spec_algorithm.is_none():
        return batch.sampling_info.penalizer_orchestrator.cumulate_output_tokens(_last_computed(batch))
    return original(batch, *args, **kwargs)


def _last_computed(batch: Any) -> Any:
    """Return each request's last token that has KV."""
    import torch
    from sglang.srt.utils import is_pin_memory_available

    tokens = []
    for req, length in zip(batch.reqs, batch.seq_lens_cpu.tolist(), strict=False):  # beams add rows
        generated = length - len(req.origin_input_ids)
        tokens.append(req.output_ids[generated - 1] if generated > 0 else req.origin_input_ids[-1])
    on_host = torch.tensor(tokens, dtype=torch.int64, pin_memory=is_pin_memory_available(batch.device))
    return on_host.to(batch.device, non_blocking=True)


HOOKS: Hooks = {"sampling.penalties.PenaltyStatePool.reset_history": reset_history}
HOOKS_0_5: Hooks = {
    "sampling.sampling_batch_info.SamplingBatchInfo.from_schedule_batch": build_sampling_info,
    "managers.schedule_batch.ScheduleBatch.cumulate_penalty_output_tokens": count_last_tokens,
}
