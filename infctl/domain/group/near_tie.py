"""Tells rounding from damage where a canary's token differs from the known one (ADR 18).

Rounding can only swap tokens that are almost equally likely. So both tokens must be close to the most likely one.
"""

from collections.abc import Mapping

# In log probability: twice the largest margin that rounding overturned in SmolLM2-135M, over 40 prompts of 8 tokens.
# That was 0.25 between bfloat16 and float32, and 0.75 with FP8 weights. A matrix of noise exceeded 1.5 in 34 prompts.
TOLERANCE = 1.5
TOP_TOKENS = 20
# A token within the tolerance is missed in this many draws of another with a chance of (1 + e**-1.5) ** -64, 3e-6.
# One with a margin of 4.5 passes half of the time.
DRAWS_OF_LIKELIEST = 64


def is_degenerate(top_logprobs: Mapping[int, float]) -> bool:
    """Check for NaN or flat logits, which would pass for a tie. `top_logprobs` holds only the finite values."""
    is_flat = len(top_logprobs) >= TOP_TOKENS and len(set(top_logprobs.values())) == 1
    return is_flat or not top_logprobs


def is_near_tie(top_logprobs: Mapping[int, float], token: int, known_token: int) -> bool:
    """Check whether rounding can explain that an engine chose `token` instead of `known_token`."""
    if is_degenerate(top_logprobs) or token not in top_logprobs or known_token not in top_logprobs:
        return False
    margin = max(top_logprobs.values()) - min(top_logprobs[token], top_logprobs[known_token])
    return margin <= TOLERANCE


def allowed_unscored(tokens: int) -> int:
    """Return how many tokens may differ unexamined on an engine that gives no log probabilities.

    Broken decode steps change every second token, because the one after a difference comes from a prefill.
    """
    return tokens // 4
