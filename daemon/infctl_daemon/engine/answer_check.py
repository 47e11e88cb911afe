"""Compares a canary's answer with the known one, allowing for rounding. Daemons and gateways both use it.

An identical answer costs no request. Each token that differs costs two: one scores its position, and one generates the
rest again after the known token, so that a near tie hides no damage behind it. Where an engine gives no log
probabilities and many tokens differ, sampling shows whether they are likely.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from infctl.domain.group.near_tie import DRAWS_OF_LIKELIEST, TOP_TOKENS, allowed_unscored, is_near_tie

SCORE_FIELDS = {"return_logprob": True, "top_logprobs_num": TOP_TOKENS}

TokenIds = tuple[int, ...]
TopLogprobs = dict[int, float]
Sampler = Callable[[TokenIds, Mapping[str, Any]], Awaitable[int]]


def read_top_logprobs(meta_info: Mapping[str, Any]) -> TopLogprobs | None:
    """Return the finite top log probabilities of the first output token, or None if the response has no such list."""
    rows = meta_info.get("output_top_logprobs")
    if not rows or not rows[0]:
        return None
    # SGLang writes NaN as null
    return {token: logprob for logprob, token, *_ in rows[0] if logprob is not None and math.isfinite(logprob)}


async def matches_known(
    answer: TokenIds,
    known: TokenIds,
    generate: Callable[[TokenIds], Awaitable[TokenIds]],
    score: Callable[[TokenIds], Awaitable[TopLogprobs | None]],
    sample: Sampler,
) -> bool:
    """Check that `answer` differs from `known` only at near ties.

    All callbacks take the start of an answer. `generate` returns the rest of it. `score` returns the top log
    probabilities of the next token, or None if the engine gives none. `sample` draws the next token with the given
    sampling parameters.
    """
    unscored: dict[TokenIds, set[int]] = {}  # both tokens, by what precedes them
    for position, known_token in enumerate(known):
        if len(answer) != len(known):
            return False
        if answer[position] == known_token:
            continue
        top_logprobs = await score(known[:position])
        if top_logprobs is None:
            unscored[known[:position]] = {answer[position], known_token}
        elif not is_near_tie(top_logprobs, answer[position], known_token):
            return False
        prefix = known[: position + 1]
        if prefix != known:
            answer = prefix + await generate(prefix)
    # sampling is slow, and warm-up may have skipped it as unsafe too, so it is the last resort
    for prefix in list(unscored)[allowed_unscored(len(known)) :]:
        if not await _are_likely(unscored[prefix], prefix, sample):
            return False
    return True


async def _are_likely(tokens: set[int], prefix: TokenIds, sample: Sampler) -> bool:
    """Draw the token after `prefix` until all of `tokens` have come up, or another has come up too often."""
    draws: Counter[int] = Counter()
    for seed in range(TOP_TOKENS * DRAWS_OF_LIKELIEST):
        # without a seed, deterministic inference would repeat one draw
        token = await sample(prefix, {"temperature": 1.0, "top_k": TOP_TOKENS, "sampling_seed": seed})
        draws[token] += 1
        if tokens <= draws.keys():
            return True
        if draws[token] >= DRAWS_OF_LIKELIEST:
            break
    return False
