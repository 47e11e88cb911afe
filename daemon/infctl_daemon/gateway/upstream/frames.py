"""Incremental parser for the frames of SGLang's `/generate` stream.

Frames are cumulative: the n-th repeats all n ids. The reader remembers the length and tail of the ids it has seen. If
the next frame matches them and belongs to the same request, only the new ids are parsed (ADR 8). Any other frame is
decoded in full, so the optimisation never decides what is accepted.

Engine output is untrusted: malformed frames, ids outside the vocabulary and retracted ids raise `BadFrame`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from infctl_daemon.gateway.upstream.frame_schema import FrameMeta, id_cache_of, read_full, read_meta, read_object

BEGIN: Final = b'data: {"text":'
IDS: Final = b'"output_ids":['
_META: Final = b'],"meta_info":'
_UNFINISHED: Final = b'"finish_reason":null,'
UNFINISHED_META: Final = FrameMeta()  # stands for the `meta_info` of any frame but the last
RECENT: Final = 128  # bytes of known ids to compare: at least this many if available, at most twice as many
LONG: Final = 8 * 1024  # bytes; below this, one copy is cheaper than a vectored write
SHORTER: Final = 64  # bytes by which the text may shrink between frames without a full rescan


def _meta_prefix(data: bytes, at: int) -> bytes:
    """Return the bytes from the end of the ids through `finish_reason`, unless a nested object comes first."""
    until = data.find(_UNFINISHED, at) + len(_UNFINISHED)
    raw = data[at:until] if until >= len(_UNFINISHED) else b""
    return raw if raw.count(b"{") == 1 else b""


class BadFrame(Exception):
    """The engine sent an invalid `/generate` frame."""


class Frame:
    """The ids that are new since the previous frame; `start` is the index of the first.

    `raw[begin:end]` is the original event through its last id, or empty if the frame needed a full parse.
    """

    __slots__ = ("begin", "end", "error", "ids", "meta", "raw", "start")

    def __init__(self, start: int, ids: list[int], meta: FrameMeta | None, error: dict[str, Any] | None = None) -> None:
        self.start = start
        self.ids = ids
        self.meta = meta
        self.error = error
        self.raw = b""
        self.begin = self.end = 0


class FrameReader:
    """Parses the data lines of one attempt into frames. `count` is the number of ids read so far.

    `last_meta` is the whole `meta_info` of the finishing frame, or with `keep_meta` of the latest one.
    """

    __slots__ = (
        "_before",
        "_id",
        "_length",
        "_recent",
        "_vocab_size",
        "count",
        "id_cache",
        "keep_meta",
        "last_meta",
        "meta_prefix",
    )

    def __init__(self, vocab_size: int, *, keep_meta: bool = False) -> None:
        self.count = 0
        self._vocab_size = vocab_size
        self.id_cache = id_cache_of(vocab_size)
        self._length = 0  # bytes that the known ids took in the last frame
        self._recent = b""  # the tail of those bytes
        self._id = ""  # the request id, from the first frame
        self._before = 0  # search offset, to avoid rescanning the growing text
        self.meta_prefix = b""  # how this attempt's `meta_info` begins until it finishes
        self.keep_meta = keep_meta
        self.last_meta: dict[str, Any] = {}

    @property
    def cursor(self) -> tuple[int, int, bytes]:
        """The search offset, and the length and tail of the known ids, for a fast path."""
        return self._before, self._length, self._recent

    def passed(self, count: int, before: int, length: int, recent: bytes) -> None:
        """Account for `count` ids that a fast path has read, and adopt its `cursor`."""
        self.count += count
        self._before, self._length, self._recent = before, length, recent

    def next(self, data: bytes, begin: int, until: int) -> Frame | None:
        """Parse one complete event (`data: {…}`) of the usual shape; return None if it needs the full parser.

        It starts at `begin`, and its `meta_info` ends at the negative offset `until`.
        """
        if self.keep_meta or data[begin : begin + len(BEGIN)] != BEGIN:
            return None
        if data.find(b"\n", begin) != len(data) + until + 1:
            return None  # more than one line
        try:
            frame = self._fast(data, until)
        except (msgspec.MsgspecError, ValueError):
            return None
        if frame is not None and data.find(b"\r", begin, frame.end) < 0:  # clients treat CR as a line end too
            frame.raw, frame.begin = data, begin
        return frame

    def read(self, data: bytes) -> Frame:
        """Read one JSON object. Raises BadFrame."""
        try:
            frame = None if self.keep_meta else self._fast(data, -1)
        except (msgspec.MsgspecError, ValueError):
            frame = None
        try:
            return frame or self._full(data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise BadFrame(str(error)) from None

    def _fast(self, data: bytes, until: int) -> Frame | None:
        """Parse only the new ids, or return None. `meta_info` must end at `until`."""
        # quotes inside JSON strings are escaped, so neither marker can occur in the text
        at = data.find(IDS, self._before)
        recent = self._recent
        cut = at + len(IDS) + self._length
        if at < 0 or data[cut - len(recent) : cut] != recent:
            return None
        prefix, meta = self.meta_prefix, UNFINISHED_META
        end = data.find(prefix, cut) if prefix else -1
        if end < 0:
            end = data.find(_META, cut)
            if end < 0:
                return None
            meta = read_meta(raw_meta := data[end + len(_META) : until])
            if not self._is_ours(meta):
                return None
            if meta.finish_reason is not None:
                self.last_meta = read_object(raw_meta)
            self.meta_prefix = _meta_prefix(data, end) if meta.finish_reason is None else b""
        start = self.count
        ids: list[int] = []
        if end > cut:
            fresh = data[cut:end]
            ids = list(self.id_cache[fresh if start else b"," + fresh][0])  # no comma: 12 has become 123
            recent += fresh
            self._recent = recent if len(recent) <= 2 * RECENT else recent[-RECENT:]
            self._length += end - cut
        self.count = start + len(ids)
        self._before = max(0, at - SHORTER)
        frame = Frame(start, ids, meta)
        frame.end = end
        return frame

    def _is_ours(self, meta: FrameMeta) -> bool:
        self._id = self._id or meta.id
        return not meta.id or meta.id == self._id

    def _full(self, data: bytes) -> Frame:
        full = read_full(data)
        if full.error is not None:
            return Frame(self.count, [], None, full.error)
        if full.meta_info is None:
            raise BadFrame("neither meta_info nor error")
        if self.keep_meta or full.meta_info.finish_reason is not None:
            self.last_meta = read_object(data).get("meta_info", {})
        all_ids = full.output_ids or []
        start = self.count
        if len(all_ids) < start:
            if (full.meta_info.finish_reason or {}).get("type") != "abort":
                raise BadFrame(f"{len(all_ids)} ids after {start}")
            # an abort frame may have no ids; those already read remain valid
            return Frame(start, [], full.meta_info)
        known = ",".join(map(str, all_ids[:start])).encode()
        if len(known) != self._length or not known.endswith(self._recent) or not self._is_ours(full.meta_info):
            raise BadFrame("earlier token ids changed: these are another request's frames")
        for token in all_ids[start:]:
            if not 0 <= token < self._vocab_size:
                raise BadFrame(f"token id {token} is outside the vocabulary of {self._vocab_size}")
        self.count = len(all_ids)
        known = ",".join(map(str, all_ids)).encode()
        self._length, self._recent = len(known), known[-RECENT:]
        self._before = 0
        return Frame(start, all_ids[start:], full.meta_info)
