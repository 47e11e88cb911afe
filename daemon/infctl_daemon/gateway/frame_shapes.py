"""What the JSON library knows of SGLang's frames. Not beside their reader: compiled code has no annotations for it."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any

import msgspec


class Meta(msgspec.Struct):
    """`meta_info`, of which we use two fields; who shows the others gets them as they came (`keep_meta`)."""

    id: str = ""
    finish_reason: dict[str, Any] | None = None


class Full(msgspec.Struct):
    output_ids: list[int] | None = None
    meta_info: Meta | None = None
    error: dict[str, Any] | None = None


read_meta = msgspec.json.Decoder(Meta).decode
read_full = msgspec.json.Decoder(Full).decode
read_object = msgspec.json.Decoder(dict[str, Any]).decode


@lru_cache(maxsize=64)
def id_readers(vocab_size: int) -> tuple[Callable[[bytes], int], Callable[[bytes], list[int]]]:
    """Of one id and of a list. They check each id while they read it, which costs nothing more."""
    token = Annotated[int, msgspec.Meta(ge=0, lt=vocab_size)]
    return msgspec.json.Decoder(token).decode, msgspec.json.Decoder(list[token]).decode
