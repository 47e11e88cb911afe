"""The fast path from an engine's socket to a client's, for a stream that is only receiving tokens (ADR 10).

A stream's state leaves the CPU cache between tokens, so a frame's cost depends on the memory it touches. The fast path
keeps what it needs from the frame reader, stream and writer in one object, and updates them later (`sync`).

It decides nothing: it takes a frame whole or leaves it to the normal path, which would send the same bytes. Ids are
committed before the client gets them. Anything else that touches the stream, attempt or client closes it first.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Sequence
from typing import Final, Protocol

from msgspec import MsgspecError

from infctl_daemon.gateway.streams.ports import FastPathStream
from infctl_daemon.gateway.streams.stream import UNREAD
from infctl_daemon.gateway.upstream.frames import BEGIN, IDS, RECENT, SHORTER, FrameReader
from infctl_daemon.gateway.upstream.poller import Chunk, FastPath

STRIDE: Final = 16  # tokens between updates of the search offsets
_OPENING: Final = b"%x\r\n" + BEGIN
_CLOSING: Final = b"}\n\n\r\n"
crc32: Final = zlib.crc32


class FastPathWriter(Protocol):
    """All that a fast path may use of its client's writer."""

    fast_path: FastPath | None

    def frame(self, ids: Sequence[int], text: str, event_id: bytes) -> bytes: ...

    def passed(self, position: int, crc: int) -> None: ...


class SocketFastPath:
    """Registered in `fast_paths` under the engine's socket descriptor, from construction until `close`.

    `choice` and `transport` must have no pending output, and `frames` no partial frame. `ending` follows the engine's
    own text and ids if those are forwarded (`GenerateChoiceEncoder.ending`), and is empty otherwise.
    `id_format` formats the end of a frame from its position and digest.
    """

    __slots__ = (
        "_before",
        "_beyond",
        "_choice",
        "_client",
        "_crc",
        "_due",
        "_ending",
        "_fast_paths",
        "_fd",
        "_frames",
        "_id_format",
        "_ids_of",
        "_last_token_at",
        "_meta_prefix",
        "_read_at",
        "_recent",
        "_skipped",
        "_stream",
        "_synced",
        "_tokens",
        "_transport",
        "launch",
    )  # fmt: skip

    def __init__(
        self,
        fast_paths: dict[int, FastPath],
        fd: int,
        frames: FrameReader,
        stream: FastPathStream,
        choice: FastPathWriter,
        transport: asyncio.Transport,
        ending: bytes,
        id_format: bytes,
    ) -> None:
        self._fast_paths, self._fd = fast_paths, fd
        self._frames, self._stream, self._choice, self._transport = frames, stream, choice, transport
        self._client: int = transport.get_extra_info("socket").fileno()
        self._ending, self._id_format = ending and ending + id_format + b"\r\n", id_format
        self._ids_of = frames.id_cache.__getitem__
        self._meta_prefix = frames.meta_prefix.removeprefix(b"]")
        self._beyond = self._meta_prefix + b"\xff"
        self._before, length, self._recent = frames.cursor
        self._skipped = len(IDS) + length - len(self._recent)  # bytes from `IDS` to the recent ids
        self._tokens, self._crc, self._last_token_at = stream.tokens, stream.crc, stream.last_token_at
        self._synced = self._due = len(stream.tokens)
        self._read_at = self._synced + stream.crc % UNREAD  # staggers streams that began together
        self.launch = stream.placement.launch
        fast_paths[fd] = stream.fast_path = choice.fast_path = self

    def take(self, data: bytes, now: float) -> Chunk | None:
        """Commit the ids of an HTTP chunk with one frame and return what to send, or None for the normal path."""
        ending = self._ending
        begin = data.find(10) + 1
        try:
            cut = data.index(IDS, self._before) + self._skipped
            ids, _, meta = data[cut:].partition(b"]")
            raw = ids.removeprefix(self._recent)
            fresh, packed = self._ids_of(raw)
        except (MsgspecError, ValueError):
            return None
        if (
            raw == ids
            or not self._meta_prefix <= meta < self._beyond  # `startswith` at half the cost
            or meta[-5:] != _CLOSING
            or data[: begin + 14] != _OPENING % (len(data) - begin - 2)
            or data.find(10, begin, -4) > 0  # a line break would let an engine inject SSE fields
            or (ending and data.rfind(13, begin, -4) > 0)
            or self._transport.is_closing()  # the descriptor may belong to another client by now
        ):
            return None
        self._crc = crc = crc32(packed, self._crc)
        self._recent, self._last_token_at, tokens = ids, now, self._tokens
        tokens += fresh
        if (count := len(tokens)) > self._due:
            self._advance(cut - self._skipped, count)
        if not ending:
            frame = self._choice.frame(fresh, self._stream.detok.feed(fresh), self._id_format % (count, crc))
            chunk = frame and b"%x\r\n%b\r\n" % (len(frame), frame)
            return self, self._client, (chunk,), len(chunk)
        ending %= (count, count, crc)
        end = cut + len(ids)
        size = end - begin + len(ending)
        head = b"%x\r\n" % (size - 2)
        return self, self._client, (head, memoryview(data)[begin:end], ending), len(head) + size

    def _advance(self, at: int, count: int) -> None:
        """Advance the search offsets and detokenize if due. `at` is the offset of the ids in the last frame."""
        self._due, self._before = count + STRIDE, max(0, at - SHORTER)
        if (old := len(self._recent) - RECENT) > 0:
            self._skipped += old
            self._recent = self._recent[old:]
        if self._ending and count > self._read_at:
            self._read_at = count + UNREAD - STRIDE
            self._stream.read()

    def take_last(self, data: bytes, now: float) -> Chunk | None:
        """Like `take`, for several chunks. Frames are cumulative, so only the last is needed."""
        *chunks, rest = data.split(_CLOSING)
        if rest or len(chunks) < 2:
            return None
        for chunk in chunks[:-1]:
            size, _, raw = chunk.partition(b"\r\n")
            if size != b"%x" % (len(raw) + 3) or 10 in raw or raw.rfind(self._meta_prefix) < 0:
                return None
        return self.take(chunks[-1] + _CLOSING, now)

    def overflow(self, rest: bytes) -> None:
        """Close, and hand the unsent bytes to the transport, which buffers them or reports the error."""
        self.close()
        if not self._transport.is_closing():
            self._transport.write(rest)

    def sync(self) -> None:
        """Bring the frame reader, stream and writer up to date."""
        count = len(self._tokens)
        if more := count - self._synced:
            self._synced = count
            length = self._skipped - len(IDS) + len(self._recent)
            self._frames.passed(more, self._before, length, self._recent)
            self._stream.passed(more, self._crc, self._last_token_at)
            self._choice.passed(count, self._crc)

    def close(self) -> None:
        """Close and sync. Idempotent."""
        if self._stream.fast_path is self:
            self._stream.fast_path = self._choice.fast_path = None
            del self._fast_paths[self._fd]
            self.sync()

    def on_error(self, error: Exception) -> None:
        """Fail the stream after a bug in `take`."""
        self.close()
        self._stream.failed(error)
