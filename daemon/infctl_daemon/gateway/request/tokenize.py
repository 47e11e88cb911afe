"""Turns the text of prompts into token ids without pausing other streams.

Long text is encoded in a thread, by the batch call, which releases the GIL (`encode` holds it). There are few threads,
because an encoding takes far more memory than its text.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from tokenizers import Tokenizer

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.validation import check_length, too_long
from infctl_daemon.gateway.tokenizer.token_count import LONG, exceeds

MAX_TEXTS = 16_384
_threads = ThreadPoolExecutor(4, "encode")


async def encode(tokenizer: Tokenizer, texts: Sequence[str], context_length: int, new: int = 0) -> list[list[int]]:
    """Return the ids of each text. Raises ClientError for one that leaves no room for `new` tokens."""
    in_thread = sum(map(len, texts)) > LONG
    if in_thread:
        for text in sorted(texts, key=len, reverse=True):
            if await exceeds(tokenizer, text, context_length - max(0, new)):
                raise too_long(context_length, new)
            await asyncio.sleep(0)
    found: list[list[int]] = []
    for text in texts:
        if in_thread:
            loop = asyncio.get_running_loop()
            (encoding,) = await loop.run_in_executor(_threads, tokenizer.encode_batch_fast, [text])
        else:
            encoding = tokenizer.encode(text)
        check_length(len(encoding), context_length)
        found.append(encoding.ids)
    return found


async def encode_within(tokenizer: Tokenizer, texts: list[str], limit: int, *, special: bool) -> list[list[int]]:
    """Return the ids of each text. Raises ClientError if together they clearly exceed `limit` tokens."""
    if len(texts) > MAX_TEXTS or await exceeds(tokenizer, " ".join(texts), limit):
        raise invalid(f"prompt may have at most {limit} tokens in {MAX_TEXTS} texts", "prompt", code="field_too_large")

    def run() -> list[list[int]]:
        return [encoding.ids for encoding in tokenizer.encode_batch_fast(texts, add_special_tokens=special)]

    return await asyncio.get_running_loop().run_in_executor(_threads, run)
