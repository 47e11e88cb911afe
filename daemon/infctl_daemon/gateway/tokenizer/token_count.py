"""Decides whether a text has more tokens than a limit, without tokenising all of it.

Tokenising takes about a second and 140 MB for each megabyte, and no ratio of bytes to tokens holds for all text: a
run of spaces has 64 bytes a token or more, a digit has one. So the text is cut into pieces, which are counted in random
order until the result is clear. "Too long" comes from a sequential test (Ville's inequality): whatever a text that fits
contains, the chance that it is rejected is at most 1 / CERTAINTY. A text within a few percent of the limit passes, and
is left to the exact count.
"""

import asyncio
import random

from tokenizers import Tokenizer

LONG = 20_000  # characters; shorter text is faster to encode than to hand to a thread
CERTAINTY = 1e12  # so that no cluster ever refuses a text that fits
PIECE_TOKENS = 128  # in a piece of a text that is exactly at the limit
SHORTEST_PIECE = 1024  # characters; the lead-in is then at most an eighth
LONGEST_PIECE = 8192  # a few milliseconds of work
LEAD_IN = 128  # characters before a piece that are encoded with it, so that a token cut in two counts once
SLACK_TOKENS = 4  # tokens that a cut may still add
BATCH_PIECES = 8  # enough to pay for the switch to a thread
ORDINARY_TOKEN_LENGTH = 6  # characters; up to this, encoding all of a text costs no more than a full context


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
    cache: dict[int, int] = {}
    counted = pieces_done = 0
    evidence = 1.0
    while pieces_done < len(starts):
        batch = starts[pieces_done : pieces_done + BATCH_PIECES]
        if len(text) > LONG:
            counts = await asyncio.to_thread(_count_pieces, tokenizer, text, batch, size, cache)
        else:
            counts = _count_pieces(tokenizer, text, batch, size, cache)
        for tokens in counts:
            # If the text fits, the remaining pieces have at most this mean, and `evidence` does not grow on average.
            mean = (limit + 1 - counted) / (len(starts) - pieces_done)
            counted += tokens
            pieces_done += 1
            evidence = evidence * (1 + tokens / mean) / 2
            if counted > limit or evidence >= CERTAINTY:
                return True
        estimate = counted * len(starts) / pieces_done
        if len(text) <= ORDINARY_TOKEN_LENGTH * limit and estimate * (1 + 2 / pieces_done**0.5) <= limit:
            break
    return False


def _count_pieces(tokenizer: Tokenizer, text: str, starts: list[int], size: int, cache: dict[int, int]) -> list[int]:
    """Return the tokens that each piece adds to the text before it. `cache` holds counts by the hash of a text."""
    pairs = [(text[max(0, start - LEAD_IN) : start], text[max(0, start - LEAD_IN) : start + size]) for start in starts]
    uncounted = list({part for pair in pairs for part in pair if hash(part) not in cache})
    cache.update(
        zip(
            map(hash, uncounted),
            map(len, tokenizer.encode_batch_fast(uncounted, add_special_tokens=False)),
            strict=True,
        )
    )
    return [max(0, cache[hash(whole)] - cache[hash(before)] - SLACK_TOKENS) for before, whole in pairs]
