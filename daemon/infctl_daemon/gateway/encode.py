"""Turns the text of prompts into token ids without pausing other streams.

Long text is encoded in a thread, by the batch call, which releases the GIL (`encode` holds it). There are few threads,
because an encoding takes far more memory than its text.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from tokenizers import Tokenizer

from infctl_daemon.gateway.fit import check_length, too_long
from infctl_daemon.gateway.token_count import LONG, exceeds

_threads = ThreadPoolExecutor(4, "encode")


async def encode(tokenizer: Tokenizer, texts: Sequence[str], context_length: int, new: int = 0) -> list[list[int]]:
    """Return the ids of each text. Raises ClientError for one that leaves no room for `new` tokens."""
    aside = sum(map(len, texts)) > LONG
    if aside:
        for text in sorted(texts, key=len, reverse=True):
            if await exceeds(tokenizer, text, context_length - max(0, new)):
                raise too_long(context_length, new)
            await asyncio.sleep(0)
    found: list[list[int]] = []
    for text in texts:
        if aside:
            loop = asyncio.get_running_loop()
            (encoding,) = await loop.run_in_executor(_threads, tokenizer.encode_batch_fast, [text])
        else:
            encoding = tokenizer.encode(text)
        check_length(len(encoding), context_length)
        found.append(encoding.ids)
    return found
