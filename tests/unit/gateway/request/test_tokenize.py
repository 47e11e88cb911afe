"""Tokenising prompts: long text does not block the event loop, and text over the context length is rejected."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.tokenize import LONG, encode
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER


async def test_long_texts_do_not_block_the_event_loop() -> None:
    texts = ["the quick brown fox " * 25_000, "and one more"]
    loop = asyncio.get_running_loop()

    def encode_beside_the_loop(text, **options):
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(timeout=20)
        return TOKENIZER.encode(text, **options)

    id_lists = await encode(SimpleNamespace(encode=encode_beside_the_loop), texts, 10**9)
    assert id_lists == [TOKENIZER.encode(text).ids for text in texts]


@pytest.mark.parametrize("text", ["a" * 200, "a" * (LONG + 1)], ids=["in place", "aside"])
async def test_text_over_the_context_length_is_rejected(text: str) -> None:
    with pytest.raises(ClientError) as caught:
        await encode(TOKENIZER, ["short", text], 100)
    assert caught.value.code == "context_length_exceeded"
