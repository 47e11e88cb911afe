"""The msgspec schema of SGLang's frames, and a cache of parsed token ids."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any

import msgspec

from infctl_daemon.gateway.tokenizer.checksum import packed


class FrameMeta(msgspec.Struct):
    """The fields of `meta_info` that we use; `keep_meta` preserves the others."""

    id: str = ""
    finish_reason: dict[str, Any] | None = None
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    cached_tokens_details: dict[str, Any] | None = None
    weight_version: Any = None
    infctl_ack: Any = None  # the engine plugin's receipt: a list that begins with the number of restored tokens


class FullFrame(msgspec.Struct):
    output_ids: list[int] | None = None
    meta_info: FrameMeta | None = None
    error: dict[str, Any] | None = None


read_meta = msgspec.json.Decoder(FrameMeta).decode
read_full = msgspec.json.Decoder(FullFrame).decode
read_object = msgspec.json.Decoder(dict[str, Any]).decode


class IdParseCache(dict[bytes, tuple[tuple[int, ...], bytes]]):
    """Maps the bytes after the known ids (`,12` or `,12,7`) to the new ids and their packed form for the checksum.

    Only single ids are cached, so the vocabulary bounds the size. A lookup raises ValueError or MsgspecError for
    anything but ids of the vocabulary.
    """

    def __init__(self, vocab_size: int) -> None:
        token = Annotated[int, msgspec.Meta(ge=0, lt=vocab_size)]
        self._decode: Callable[[bytes], list[int]] = msgspec.json.Decoder(list[token]).decode

    def __missing__(self, raw: bytes) -> tuple[tuple[int, ...], bytes]:
        if raw[:1] != b"," or not (ids := self._decode(b"[%b]" % raw[1:])):
            raise ValueError("no new id")
        found = tuple(ids), packed(ids)
        if raw == b",%d" % ids[0]:
            self[raw] = found
        return found


id_cache_of = lru_cache(maxsize=64)(IdParseCache)
