"""Reads an engine's frames: the plugin's incremental ones (ADR 17), or SGLang's cumulative ones.

Engine output is untrusted. A frame that is malformed, belongs to another request, leaves a gap, repeats or changes
tokens, or has an id outside the vocabulary raises `BadFrame`.
"""

from abc import ABC, abstractmethod
from functools import lru_cache
from typing import Any, Final

import msgspec

from infctl_engine.protocol import OUTPUT_LISTS, PROMPT_PREFIX, TokenDeltas, WireFrame

CHUNK_END: Final = b"\n\n\r\n"
_NEWLINE: Final = ord("\n")


class BadFrame(Exception):
    """The engine sent an invalid frame."""


class FrameMeta(msgspec.Struct):
    """The fields of `meta_info` that the gateway acts on."""

    id: str = ""
    finish_reason: dict[str, Any] | None = None
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    cached_tokens_details: dict[str, Any] | None = None
    image_tokens: int | None = None
    video_tokens: int | None = None
    audio_tokens: int | None = None
    weight_version: Any = None
    infctl_ack: Any = None  # the engine plugin's receipt: a list that begins with the number of restored tokens


class Frame(msgspec.Struct, gc=False):
    """The ids that are new since the attempt's previous frame; `start` is the index of the first."""

    start: int
    ids: list[int]
    meta: FrameMeta | None
    error: dict[str, Any] | None = None
    deltas: list[TokenDeltas] | None = None


class CumulativeFrame(msgspec.Struct):
    output_ids: list[int] | None = None
    meta_info: FrameMeta | None = None
    error: dict[str, Any] | None = None


read_cumulative: Final = msgspec.json.Decoder(CumulativeFrame).decode
_read_incremental: Final = msgspec.json.Decoder(WireFrame).decode


@lru_cache(maxsize=1 << 16)
def _intern(entry: TokenDeltas) -> TokenDeltas:
    """Return one object for equal entries, so that a stream's deltas take little more memory than its ids."""
    return entry


def _compact(deltas: list[TokenDeltas]) -> list[TokenDeltas]:
    return [_intern(entry) if entry and len(entry) == 1 and len(entry[0][1]) < 32 else entry for entry in deltas]


class FrameReader(ABC):
    """Reads one attempt's frames. `count` is the number of ids so far.

    `last_meta` is the whole `meta_info` of the finishing frame, or of the latest one if the attempt asked for that.
    """

    __slots__ = ("_vocab_size", "count", "last_meta")

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self.count = 0
        self.last_meta: dict[str, Any] = {}

    def read(self, data: bytes) -> Frame:
        """Read one JSON object. Raises BadFrame."""
        try:
            frame = self._decode(data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise BadFrame(str(error)) from None
        for token in frame.ids:
            if not 0 <= token < self._vocab_size:
                raise BadFrame(f"token id {token} is outside the vocabulary of {self._vocab_size}")
        self.count += len(frame.ids)
        return frame

    @abstractmethod
    def _decode(self, data: bytes) -> Frame: ...


class IncrementalReader(FrameReader):
    """`parsed`: the frames must have deltas."""

    __slots__ = ("_parsed", "_rid")

    def __init__(self, vocab_size: int, rid: str, *, parsed: bool = False) -> None:
        super().__init__(vocab_size)
        self._rid = rid
        self._parsed = parsed

    def _decode(self, data: bytes) -> Frame:
        wire = _read_incremental(data)
        if wire.rid != self._rid:
            raise BadFrame("it belongs to another request")
        if wire.error is not None:
            return Frame(self.count, [], None, wire.error)
        if wire.at != self.count:
            raise BadFrame(f"it continues at token {wire.at}, not at {self.count}")
        if wire.ids and not self._has_its_deltas(wire):
            raise BadFrame("its deltas do not match its tokens")
        meta = None
        if wire.meta is not None:
            meta = msgspec.convert(wire.meta, FrameMeta)
            self._add_meta(wire.meta)
        return Frame(wire.at, wire.ids, meta, None, wire.deltas and _compact(wire.deltas))

    def _has_its_deltas(self, wire: WireFrame) -> bool:
        if wire.deltas is None:
            return not self._parsed
        return self._parsed and len(wire.deltas) == len(wire.ids) and wire.deltas[-1] is not None

    def _add_meta(self, meta: dict[str, Any]) -> None:
        """Complete a frame's `meta_info` with what only earlier frames had."""
        for name, earlier in self.last_meta.items():
            if name.startswith(PROMPT_PREFIX):
                meta.setdefault(name, earlier)
            elif name in OUTPUT_LISTS and isinstance(earlier, list) and isinstance(meta.get(name), list):
                earlier += meta[name]
                meta[name] = earlier
        self.last_meta = meta

    def read_steady(self, data: bytes) -> tuple[list[int], list[TokenDeltas]] | None:
        """Read whole HTTP chunks whose frames only add tokens. For any other data, read nothing and return None."""
        chunks = data.split(CHUNK_END)
        if chunks.pop():
            return None
        ids: list[int] = []
        deltas: list[TokenDeltas] = []
        for chunk in chunks:
            size, _, body = chunk.partition(b"\r\ndata: ")
            try:
                wire = _read_incremental(body)
            except msgspec.MsgspecError, ValueError:
                return None
            is_next = wire.rid == self._rid and wire.at == self.count + len(ids)
            is_steady = wire.ids and wire.meta is None and wire.error is None
            is_whole = size == b"%x" % (len(body) + len(b"data: \n\n")) and _NEWLINE not in body
            if not (is_next and is_steady and is_whole and self._has_its_deltas(wire)):
                return None
            ids += wire.ids
            if wire.deltas:
                deltas += _compact(wire.deltas)
        for token in ids:
            if not 0 <= token < self._vocab_size:
                return None
        self.count += len(ids)
        return ids, deltas


class CumulativeReader(FrameReader):
    """For engines without the plugin's routes. Each frame repeats all ids, and so costs more than the last."""

    __slots__ = ("_ids", "_keep_meta", "_rid")

    def __init__(self, vocab_size: int, *, keep_meta: bool = False) -> None:
        super().__init__(vocab_size)
        self._keep_meta = keep_meta
        self._ids: list[int] = []
        self._rid = ""  # from the first frame

    def _decode(self, data: bytes) -> Frame:
        cumulative = read_cumulative(data)
        meta = cumulative.meta_info
        if cumulative.error is not None:
            return Frame(self.count, [], None, cumulative.error)
        if meta is None:
            raise BadFrame("neither meta_info nor error")
        if self._keep_meta or meta.finish_reason is not None:
            self.last_meta = msgspec.json.decode(data)["meta_info"]
        ids = cumulative.output_ids or []
        if len(ids) < self.count:
            if (meta.finish_reason or {}).get("type") != "abort":
                raise BadFrame(f"{len(ids)} ids after {self.count}")
            return Frame(self.count, [], meta)  # an abort frame may have no ids; those already read remain valid
        self._rid = self._rid or meta.id
        if ids[: self.count] != self._ids or meta.id not in ("", self._rid):
            raise BadFrame("earlier token ids changed: these are another request's frames")
        self._ids = ids
        return Frame(self.count, ids[self.count :], meta)
