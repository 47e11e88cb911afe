"""Tokenising prompts: long text does not block the event loop, and text over the context length is rejected."""

import asyncio

import pytest

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.tokenize import LONG, encode
from tests.unit.gateway.byte_tokenizers import TOKENIZER


async def test_long_texts_do_not_block_the_event_loop() -> None:
    texts = ["the quick brown fox " * 25_000, "and one more"]
    encoding = asyncio.create_task(encode(TOKENIZER, texts, 10**9))
    iterations = 0
    while not encoding.done():
        await asyncio.sleep(0.001)
        iterations += 1
    assert iterations > 10
    assert await encoding == [TOKENIZER.encode(text).ids for text in texts]


@pytest.mark.parametrize("text", ["a" * 200, "a" * (LONG + 1)], ids=["in place", "aside"])
async def test_text_over_the_context_length_is_rejected(text: str) -> None:
    with pytest.raises(ClientError) as caught:
        await encode(TOKENIZER, ["short", text], 100)
    assert caught.value.code == "context_length_exceeded"
