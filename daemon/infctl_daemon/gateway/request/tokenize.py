"""Turns the text of prompts into token ids without pausing other streams.

Long text is encoded in a thread, by the batch call, which releases the GIL (`encode` holds it). There are few threads,
because an encoding takes far more memory than its text. The engine's `affixes`, if known, replace the special tokens
that tokenizer.json would add.
"""

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tokenizers import Tokenizer

from infctl.store.records.cluster import PromptAffixes
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.size_limits import yield_after
from infctl_daemon.gateway.request.validation import check_length, too_long
from infctl_daemon.gateway.tokenizer.token_count import LONG, exceeds

MAX_TEXTS = 16_384  # as many as a request can have choices
_threads = ThreadPoolExecutor(4, "encode")


async def encode(
    tokenizer: Tokenizer,
    texts: Sequence[str],
    context_length: int,
    new: int = 0,
    *,
    affixes: PromptAffixes | None = None,
) -> list[list[int]]:
    """Return the ids of each text. Raises ClientError for one that leaves no room for `new` tokens."""
    in_thread = sum(map(len, texts)) > LONG
    if in_thread:
        for text in sorted(texts, key=len, reverse=True):
            if await exceeds(tokenizer, text, context_length - max(0, new)):
                raise too_long(context_length, new)
            await asyncio.sleep(0)
    id_lists: list[list[int]] = []
    for text in texts:
        if in_thread:
            loop = asyncio.get_running_loop()
            encode_batch = partial(tokenizer.encode_batch_fast, add_special_tokens=affixes is None)
            (encoding,) = await loop.run_in_executor(_threads, encode_batch, [text])
        else:
            encoding = tokenizer.encode(text, add_special_tokens=affixes is None)
        ids = _with_affixes(encoding.ids, affixes)
        await yield_after(len(ids))  # freeing the encoding takes as long
        check_length(len(ids), context_length)
        id_lists.append(ids)
    return id_lists


async def encode_within(
    tokenizer: Tokenizer, texts: list[str], limit: int, *, affixes: PromptAffixes | None
) -> list[list[int]]:
    """Return the ids of each text. Raises ClientError if together they clearly exceed `limit` tokens."""
    if len(texts) > MAX_TEXTS or await exceeds(tokenizer, " ".join(texts), limit):
        raise invalid(f"prompt may have at most {limit} tokens in {MAX_TEXTS} texts", "prompt", code="field_too_large")

    def run() -> list[list[int]]:
        encodings = tokenizer.encode_batch_fast(texts, add_special_tokens=affixes is None)
        return [_with_affixes(encoding.ids, affixes) for encoding in encodings]

    return await asyncio.get_running_loop().run_in_executor(_threads, run)


def _with_affixes(ids: list[int], affixes: PromptAffixes | None) -> list[int]:
    if affixes is not None:
        ids[:0] = affixes.prefix
        ids += affixes.suffix
    return ids
