"""Counting in pieces never refuses a text that fits, and stops early on one that does not."""

import random
from types import SimpleNamespace
from typing import Any

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

from infctl_daemon.gateway.tokenizer.token_count import exceeds

RNG = random.Random(1)
WORDS = ["".join(RNG.choices("abcdefgh", k=RNG.randint(2, 40))) for _ in range(200)]
TEXTS = {
    "words": " ".join(RNG.choices(WORDS, k=8000)),
    "spaces": " " * 300_000,
    "special tokens": "<|reserved_special_token_10|>" * 5000,
    "dense at the end": " " * 200_000 + "7" * 20_000,
    "many bytes a letter": "漢😀" * 12_000,
}


@pytest.fixture(scope="module")
def tokenizer() -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    trainer = trainers.BpeTrainer(
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        special_tokens=["<|reserved_special_token_10|>"],
        show_progress=False,
    )
    tokenizer.train_from_iterator([*WORDS, " " * 64], trainer)
    return tokenizer


@pytest.mark.parametrize("name", TEXTS)
async def test_exceeds_only_above_the_limit(tokenizer: Tokenizer, name: str) -> None:
    tokens = len(tokenizer.encode(TEXTS[name]))
    assert not await exceeds(tokenizer, TEXTS[name], tokens)
    assert await exceeds(tokenizer, TEXTS[name], int(tokens / 1.2))


async def test_little_of_a_huge_text_is_encoded(tokenizer: Tokenizer) -> None:
    encoded: list[str] = []

    def encode(texts: list[str], **options: Any) -> Any:
        encoded.extend(texts)
        return tokenizer.encode_batch_fast(texts, **options)

    text = " ".join(RNG.choices(WORDS, k=400_000))
    assert await exceeds(SimpleNamespace(encode_batch_fast=encode), text, 131_072)
    assert sum(map(len, encoded)) < len(text) / 10
