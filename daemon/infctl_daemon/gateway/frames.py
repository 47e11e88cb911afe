"""Frames of SGLang's `/generate` stream, read without paying for what was read before.

SGLang's frames are cumulative: the n-th one repeats all n ids. The reader knows how long the list was that it has
taken, and how it ended: where the next frame has the same there, and is the same request's, only new ids are parsed
(ADR 8). A frame of any other shape is decoded in full, so speed never decides what is accepted.

Engine bytes are hostile until parsed: anything that is not what it should be raises `BadFrame`, an id that the model
has no token for and ids that are taken back among it.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from infctl_daemon.gateway.frame_shapes import Meta, read_full, read_meta, read_object, spellings_of

BEGIN: Final = b'data: {"text":'
IDS: Final = b'"output_ids":['
_META: Final = b'],"meta_info":'
_GOES_ON: Final = b'"finish_reason":null,'
UNENDED: Final = Meta()  # of a frame that is not the last one
RECENT: Final = 128  # bytes of ids that are compared at least, where there are so many; at most twice as many
LONG: Final = 8 * 1024  # bytes: a copy of fewer costs less than the bookkeeping for several pieces
SHORTER: Final = 64  # bytes that a text may lose from one frame to the next without being looked through anew


def _beginning(data: bytes, at: int) -> bytes:
    """The ids' end and the `meta_info` through its `finish_reason`, where that stands before anything nested."""
    until = data.find(_GOES_ON, at) + len(_GOES_ON)
    said = data[at:until] if until >= len(_GOES_ON) else b""
    return said if said.count(b"{") == 1 else b""


class BadFrame(Exception):
    """The engine sent something that is no frame of `/generate`."""


class Frame:
    """One frame: the ids that are new since the frame before, and where the first of them stands (from 0).

    `raw[begin:end]` is the event as it came, through its last id; empty where it did not look as most do.
    """

    __slots__ = ("begin", "end", "error", "ids", "meta", "raw", "start")

    def __init__(self, start: int, ids: list[int], meta: Meta | None, error: dict[str, Any] | None = None) -> None:
        self.start = start
        self.ids = ids
        self.meta = meta
        self.error = error
        self.raw = b""
        self.begin = self.end = 0


class FrameReader:
    """Turns the data lines of one attempt into frames. `count` ids were taken so far."""

    __slots__ = ("_before", "_id", "_length", "_recent", "_vocab_size", "count", "goes_on", "keep_meta", "last_meta",
                 "spellings")  # fmt: skip

    def __init__(self, vocab_size: int, *, keep_meta: bool = False) -> None:
        self.count = 0
        self._vocab_size = vocab_size
        self.spellings = spellings_of(vocab_size)
        self._length = 0  # bytes of the ids that were taken, as they stood in the last frame
        self._recent = b""  # and their end
        self._id = ""  # the request's own, as its first frame says it
        self._before = 0  # the text, which grows, is not looked through again
        self.goes_on = b""  # how the `meta_info` of this attempt begins while it has not ended
        self.keep_meta = keep_meta
        self.last_meta: dict[str, Any] = {}

    @property
    def place(self) -> tuple[int, int, bytes]:
        """For a lane: the offset from which the ids are looked for, how many bytes the known ones take, their end."""
        return self._before, self._length, self._recent

    def passed(self, count: int, before: int, length: int, recent: bytes) -> None:
        """A lane has read `count` more ids, and stands at this `place`."""
        self.count += count
        self._before, self._length, self._recent = before, length, recent

    def next(self, data: bytes, begin: int, until: int) -> Frame | None:
        """Read a whole event (`data: {…}`) as most of them look; None: it is to be taken apart.

        It begins at `begin`; `until`, counted from the end, is where its `meta_info` ends.
        """
        if self.keep_meta or data[begin : begin + len(BEGIN)] != BEGIN:
            return None
        if data.find(b"\n", begin) != len(data) + until + 1:
            return None  # it has more lines than its own
        try:
            frame = self._fast(data, until)
        except (msgspec.MsgspecError, ValueError):
            return None
        if frame is not None and data.find(b"\r", begin, frame.end) < 0:  # that would end a line for a client, too
            frame.raw, frame.begin = data, begin
        return frame

    def read(self, data: bytes) -> Frame:
        """Read one JSON object. Raises BadFrame."""
        try:
            frame = None if self.keep_meta else self._fast(data, -1)
        except (msgspec.MsgspecError, ValueError):
            frame = None
        try:
            return frame or self._whole(data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise BadFrame(str(error)) from None

    def _fast(self, data: bytes, until: int) -> Frame | None:
        """`until`: where `meta_info` ends. What is behind it and no part of it makes its decoding fail."""
        # inside a JSON string every quote is escaped, so neither mark can be part of the text
        at = data.find(IDS, self._before)
        recent = self._recent
        cut = at + len(IDS) + self._length
        if at < 0 or data[cut - len(recent) : cut] != recent:
            return None
        goes_on, meta = self.goes_on, UNENDED
        end = data.find(goes_on, cut) if goes_on else -1
        if end < 0:
            end = data.find(_META, cut)
            if end < 0:
                return None
            meta = read_meta(data[end + len(_META) : until])
            if not self._is_ours(meta):
                return None
            self.goes_on = _beginning(data, end) if meta.finish_reason is None else b""
        start = self.count
        ids: list[int] = []
        if end > cut:
            fresh = data[cut:end]
            ids = list(self.spellings[fresh if start else b"," + fresh][0])  # without a comma 12 has become 123
            recent += fresh
            self._recent = recent if len(recent) <= 2 * RECENT else recent[-RECENT:]
            self._length += end - cut
        self.count = start + len(ids)
        self._before = max(0, at - SHORTER)
        frame = Frame(start, ids, meta)
        frame.end = end
        return frame

    def _is_ours(self, meta: Meta) -> bool:
        self._id = self._id or meta.id
        return not meta.id or meta.id == self._id

    def _whole(self, data: bytes) -> Frame:
        full = read_full(data)
        if full.error is not None:
            return Frame(self.count, [], None, full.error)
        if full.meta_info is None:
            raise BadFrame("neither meta_info nor error")
        if self.keep_meta:
            self.last_meta = read_object(data).get("meta_info", {})
        all_ids = full.output_ids or []
        start = self.count
        if len(all_ids) < start:
            if (full.meta_info.finish_reason or {}).get("type") != "abort":
                raise BadFrame(f"{len(all_ids)} ids after {start}")
            # an abort frame may carry no ids: what was taken stays taken
            return Frame(start, [], full.meta_info)
        known = ",".join(map(str, all_ids[:start])).encode()
        if len(known) != self._length or not known.endswith(self._recent) or not self._is_ours(full.meta_info):
            raise BadFrame("ids that were sent before have changed: another request's frames")
        for token in all_ids[start:]:
            if not 0 <= token < self._vocab_size:
                raise BadFrame(f"token id {token} is outside the vocabulary of {self._vocab_size}")
        self.count = len(all_ids)
        known = ",".join(map(str, all_ids)).encode()
        self._length, self._recent = len(known), known[-RECENT:]
        self._before = 0
        return Frame(start, all_ids[start:], full.meta_info)
