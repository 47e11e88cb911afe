"""What the JSON library knows of SGLang's frames. Not beside their reader: compiled code has no annotations for it."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any

import msgspec

from infctl_daemon.gateway.sse import packed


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


class Spellings(dict[bytes, tuple[tuple[int, ...], bytes]]):
    """From what a frame has behind the known ids (`,12` or `,12,7`) to those ids, and the bytes of their digest.

    Single ones are kept, one entry for a token at most, so that all streams share them. A lookup raises ValueError or
    MsgspecError for anything but ids of the vocabulary.
    """

    def __init__(self, vocab_size: int) -> None:
        token = Annotated[int, msgspec.Meta(ge=0, lt=vocab_size)]
        self._decode: Callable[[bytes], list[int]] = msgspec.json.Decoder(list[token]).decode

    def __missing__(self, said: bytes) -> tuple[tuple[int, ...], bytes]:
        if said[:1] != b"," or not (ids := self._decode(b"[%b]" % said[1:])):
            raise ValueError("no new id")
        found = tuple(ids), packed(ids)
        if said == b",%d" % ids[0]:
            self[said] = found
        return found


spellings_of = lru_cache(maxsize=64)(Spellings)
