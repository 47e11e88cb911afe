"""Makes SGLang 0.5 honour seeds outside deterministic mode, as 1.0 does.

The noise is a hash of seed, position and token id. A replay keeps the positions, so no random state has to move.
"""

from __future__ import annotations

from typing import Any

from infctl_engine.replay import Hooks, Original, log


def prepare_forward(original: Original, cls: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
    """Note the seeds of this step's rows, because the sampler does not see the requests."""
    forward = original(cls, batch, *args, **kwargs)
    try:
        info = forward.sampling_info
        if info is not None and not info.is_all_greedy and info.sampling_seed is None:
            info.infctl_seeds = batch.spec_algorithm.is_none() and {
                row: req.sampling_params.sampling_seed
                for row, req in enumerate(batch.reqs)
                if req.sampling_params.sampling_seed is not None
            }
    except Exception:
        log.exception("infctl: cannot read the seeds of a batch")
    return forward


def sample(original: Original, sampler: Any, probs: Any, info: Any, positions: Any, *args: Any, **kwargs: Any) -> Any:
    """Draw the seeded rows again. SGLang's own seeded path would seed all rows, and asserts on min_p."""
    drawn = None
    if seeds := getattr(info, "infctl_seeds", None):
        try:
            drawn = _draw(seeds, probs, info, positions)
        except Exception:
            log.exception("infctl: cannot sample with a seed")
    result = original(sampler, probs, info, positions, *args, **kwargs)
    if drawn is not None:
        try:
            rows, tokens = drawn
            result[0][rows] = tokens.to(result[0].dtype)
        except Exception:
            log.exception("infctl: cannot sample with a seed")
    return result


def _draw(seeds: dict[int, int], probs: Any, info: Any, positions: Any) -> tuple[Any, Any]:
    """Return the seeded rows and a token for each."""
    import torch
    from sglang.srt.layers.sampler import multinomial_with_seed

    signed = [(seed + 2**63) % 2**64 - 2**63 for seed in seeds.values()]
    rows, values = torch.tensor([list(seeds), signed], dtype=torch.int64).to(probs.device, non_blocking=True)
    probs = probs[rows]
    if info.need_top_k_sampling or info.need_top_p_sampling or info.need_min_p_sampling:
        ranked, ids = probs.sort(dim=-1, descending=True, stable=True)
        cut = torch.arange(ranked.shape[1], device=ranked.device) >= info.top_ks[rows, None]
        cut |= ranked.cumsum(-1) - ranked > info.top_ps[rows, None]
        cut |= ranked < ranked[:, :1] * info.min_ps[rows, None]
        probs.scatter_(1, ids, ranked.masked_fill_(cut, 0))  # in token order, so that near ties keep their noise
    return rows, multinomial_with_seed(probs.log(), values, positions[rows]).view(-1)


HOOKS_0_5: Hooks = {
    "model_executor.forward_batch_info.ForwardBatch.init_new": prepare_forward,
    "layers.sampler.Sampler._sample_from_probs": sample,
}
