"""Makes a seed give the same tokens in any batch. SGLang 0.5 ignores seeds outside deterministic mode.

The noise is a hash of seed, position and token id. A replay keeps the positions, so no random state has to move.
"""

from __future__ import annotations

import contextlib
from typing import Any

from infctl_engine.replay import PROBE_PREFIX, Hooks, Original


def _skip_compiler_for_probe(info: Any) -> contextlib.AbstractContextManager[Any]:
    """The seeded sampler compiles for many seconds, which a launch without a warm-up must not wait for."""
    if not getattr(info, "infctl_is_probe", False):
        return contextlib.nullcontext()
    import torch

    return torch.compiler.set_stance("force_eager")  # type: ignore[no-any-return]


def _is_probe(batch: Any) -> bool:
    return any(req.rid.startswith(PROBE_PREFIX) for req in batch.reqs[:1])


def prepare_forward(original: Original, cls: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
    """Note the seeds of this step's rows, because the sampler does not see the requests."""
    forward = original(cls, batch, *args, **kwargs)
    info = forward.sampling_info
    if info is not None and not info.is_all_greedy and info.sampling_seed is None:
        info.infctl_is_probe = _is_probe(batch)
        info.infctl_seeds = batch.spec_algorithm.is_none() and {
            row: req.sampling_params.sampling_seed
            for row, req in enumerate(batch.reqs)
            if req.sampling_params.sampling_seed is not None
        }
    return forward


def sample(
    original: Original, sampler: Any, probs: Any, sampling_info: Any, positions: Any, *args: Any, **kwargs: Any
) -> Any:
    """Draw the seeded rows again. SGLang's own seeded path would seed all rows, and asserts on min_p."""
    if not (seeds := getattr(sampling_info, "infctl_seeds", None)):
        return original(sampler, probs, sampling_info, positions, *args, **kwargs)
    with _skip_compiler_for_probe(sampling_info):
        rows, tokens = _draw(seeds, probs, sampling_info, positions)
    result = original(sampler, probs, sampling_info, positions, *args, **kwargs)
    result[0][rows] = tokens.to(result[0].dtype)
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


def note_filters(original: Original, cls: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
    """Spare a step the second draw if every row has a filter. The sampler would have to ask the GPU for that."""
    forward = original(cls, batch, *args, **kwargs)
    info = forward.sampling_info
    if info is not None and info.sampling_seeds is not None:
        from sglang.srt.sampling.sampling_params import TOP_K_ALL

        info.infctl_is_probe = _is_probe(batch)
        rows = (req.sampling_params for req in batch.reqs)
        info.infctl_all_filtered = all(row.top_k != TOP_K_ALL or row.top_p < 1 or row.min_p > 0 for row in rows)
    return forward


def redraw_unfiltered(
    original: Original, sampler: Any, probs: Any, sampling_info: Any, positions: Any, *args: Any, **kwargs: Any
) -> Any:
    """Draw the rows without top-k, top-p or min-p as SGLang 1.0 draws them when they are alone.

    Once any row of a batch is greedy or has a filter, it hashes each token's rank instead of its id, in all rows.
    """
    info = sampling_info
    with _skip_compiler_for_probe(info):
        result = original(sampler, probs, info, positions, *args, **kwargs)
    if info.sampling_seeds is None or not info.facts.truncates or info.facts.max_top_k is not None:
        return result
    if getattr(info, "infctl_all_filtered", False):
        return result
    from sglang.srt.layers.sampler import sampling_from_probs_torch
    from sglang.srt.sampling.sampling_params import TOP_K_ALL

    is_unfiltered = (info.top_ks == TOP_K_ALL) & (info.top_ps >= 1) & (info.min_ps <= 0)
    if info.sampling_mask_batch_indices is not None:  # their masks describe the first draw
        is_unfiltered[info.sampling_mask_batch_indices] = False
    tokens = result[0]
    tokens.copy_(sampling_from_probs_torch(probs, info.sampling_seeds, positions).where(is_unfiltered, tokens))
    return result


HOOKS: Hooks = {
    "model_executor.forward_batch_info.ForwardBatch.init_new": note_filters,
    "layers.sampler.Sampler._sample_from_probs": redraw_unfiltered,
}
HOOKS_0_5: Hooks = {
    "model_executor.forward_batch_info.ForwardBatch.init_new": prepare_forward,
    "layers.sampler.Sampler._sample_from_probs": sample,
}
