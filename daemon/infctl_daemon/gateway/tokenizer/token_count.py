"""Decides whether a text has more tokens than a limit, without tokenising all of it.

Tokenising takes about a second and 140 MB for each megabyte, and no ratio of bytes to tokens holds for all text: a
run of spaces has 64 bytes a token or more, a digit has one. So the text is cut into pieces, which are counted in random
order until the result is clear. "Too long" comes from a sequential test (Ville's inequality): whatever a text that fits
contains, the chance that it is rejected is at most 1 / CERTAINTY. A text within a few percent of the limit passes, and
is left to the exact count.
"""

from __future__ import annotations

import asyncio
import random

from tokenizers import Tokenizer

LONG = 20_000  # characters; shorter text is faster to encode than to hand to a thread
CERTAINTY = 1e12
PIECE_TOKENS = 128  # in a piece of a text that is exactly at the limit
SHORTEST_PIECE, LONGEST_PIECE = 1024, 8192  # characters
LEAD_IN = 128  # characters before a piece that are encoded with it, so that a token cut in two counts once
SLACK = 4  # tokens that a cut may still add
BATCH = 8
ORDINARY = 6  # characters per token of the limit; up to this, encoding it all costs no more than a full context


async def exceeds(tokenizer: Tokenizer, text: str, limit: int) -> bool:
    """Return whether `text` has more than `limit` tokens. False may also mean that it is close to the limit."""
    if len(text) * (1 if text.isascii() else 4) <= limit:  # a token has at least one byte
        return False
    if limit <= 0:
        return True
    size = min(LONGEST_PIECE, max(SHORTEST_PIECE, PIECE_TOKENS * len(text) // limit))
    size -= size % LEAD_IN  # long runs of one character merge in powers of two
    starts = list(range(0, len(text), size))
    random.shuffle(starts)
    known: dict[int, int] = {}
    counted = done = 0
    evidence = 1.0
    while done < len(starts):
        batch = starts[done : done + BATCH]
        if len(text) > LONG:
            counts = await asyncio.to_thread(_count, tokenizer, text, batch, size, known)
        else:
            counts = _count(tokenizer, text, batch, size, known)
        for tokens in counts:
            # If the text fits, the remaining pieces have at most this mean, and `evidence` does not grow on average.
            mean = (limit + 1 - counted) / (len(starts) - done)
            counted = counted + tokens
            done = done + 1
            if counted > limit or (evidence := evidence * (1 + tokens / mean) / 2) >= CERTAINTY:
                return True
        estimate = counted * len(starts) / done
        if len(text) <= ORDINARY * limit and estimate * (1 + 2 / done**0.5) <= limit:
            break
    return False


def _count(tokenizer: Tokenizer, text: str, starts: list[int], size: int, known: dict[int, int]) -> list[int]:
    """Return the tokens that each piece adds to the text before it. `known` caches counts by the hash of a text."""
    pairs = [(text[max(0, at - LEAD_IN) : at], text[max(0, at - LEAD_IN) : at + size]) for at in starts]
    new = list({part for pair in pairs for part in pair if hash(part) not in known})
    known.update(zip(map(hash, new), map(len, tokenizer.encode_batch_fast(new, add_special_tokens=False)), strict=True))
    return [max(0, known[hash(whole)] - known[hash(before)] - SLACK) for before, whole in pairs]
