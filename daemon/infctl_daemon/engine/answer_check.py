"""Compares a canary's answer with the known one, allowing for rounding. Daemons and gateways both use it.

An identical answer costs no request. Each token that differs costs two: one scores its position, and one generates the
rest again after the known token, so that a near tie hides no damage behind it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from infctl.domain.group.near_tie import TOP_TOKENS, allowed_unscored, is_near_tie

SCORE_FIELDS = {"return_logprob": True, "top_logprobs_num": TOP_TOKENS}

TokenIds = tuple[int, ...]
TopLogprobs = dict[int, float]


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
) -> bool:
    """Check that `answer` differs from `known` only at near ties.

    Both callbacks take the start of an answer. `generate` returns the rest of it. `score` returns the top log
    probabilities of the next token, or None if the engine gives none.
    """
    unscored = 0
    for position, known_token in enumerate(known):
        if len(answer) != len(known):
            return False
        if answer[position] == known_token:
            continue
        top_logprobs = await score(known[:position])
        if top_logprobs is None:
            unscored += 1
        elif not is_near_tie(top_logprobs, answer[position], known_token):
            return False
        if unscored > allowed_unscored(len(known)):
            return False
        prefix = known[: position + 1]
        if prefix != known:
            answer = prefix + await generate(prefix)
    return True
