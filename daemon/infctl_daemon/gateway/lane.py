"""The shortest way from an engine's socket to a client's, for a stream to which nothing happens but tokens (ADR 10).

Between two tokens of a stream the processor forgets it, so a frame costs what it touches. A lane has in one object what
reader, stream and answer would each be asked for, and tells them later (`book`).

Kept true: a lane decides nothing. It takes a frame whole or leaves it untouched for the long way, which would have sent
the same bytes; ids are committed before a client has them; whoever has anything else to do with the stream, its attempt
or its client closes the lane first.
"""

from __future__ import annotations

import asyncio
import os
import struct
import zlib
from typing import TYPE_CHECKING, Final

from msgspec import MsgspecError

from infctl_daemon.gateway.frames import BEGIN, IDS, RECENT, SHORTER, FrameReader
from infctl_daemon.gateway.sse import MARK, crc_of

if TYPE_CHECKING:
    from infctl_daemon.gateway.answer import Part
    from infctl_daemon.gateway.stream import Stream

LONG: Final = 8 * 1024  # bytes: a copy of fewer costs less than the bookkeeping for several pieces
UNREAD: Final = 256  # tokens whose text is made together: no more, as frames wait meanwhile
_OPENING: Final = b"%x\r\n" + BEGIN
_one: Final = struct.Struct("<I").pack
crc32: Final = zlib.crc32
write: Final = os.write

Chunk = bytes | tuple[bytes, memoryview, bytes]


class Lane:
    """Open from its making to `close`, and for so long in `lanes` under the `number` of the engine's socket.

    Nothing may wait for the client, neither in `part` nor in its `transport`, and no part of a frame in `frames`.
    `ending` follows the engine's own text and ids where the client gets those (`GenerateSurface.ending`), or is empty.
    """

    __slots__ = ("_before", "_booked", "_client", "_crc", "_decode", "_due", "_ending", "_frames", "_goes_on",
                 "_heard_at", "_lanes", "_length", "_number", "_part", "_recent", "_stream", "_tokens", "_transport",
                 "launch")  # fmt: skip

    def __init__(
        self,
        lanes: dict[int, Lane],
        number: int,
        frames: FrameReader,
        stream: Stream,
        part: Part,
        transport: asyncio.Transport,
        ending: bytes,
    ) -> None:
        self._lanes, self._number = lanes, number
        self._frames, self._stream, self._part, self._transport = frames, stream, part, transport
        self._client: int = transport.get_extra_info("socket").fileno()
        self._ending = ending
        self._decode = frames.decode_ids
        self._goes_on = frames.goes_on
        self._before, self._length, self._recent = frames.place
        self._tokens, self._crc, self._heard_at = stream.tokens, stream.crc, stream.heard_at
        self._booked = len(stream.tokens)
        self._due = self._booked + stream.crc % UNREAD  # streams that began together are not due together
        self.launch = stream.launch
        lanes[number] = stream.lane = part.lane = self

    def take(self, data: bytes, now: float) -> Chunk | None:
        """Commit the ids of an HTTP chunk with one frame; what `send` is to be given. None: it is no such chunk."""
        recent, ending = self._recent, self._ending
        begin = data.find(10) + 1
        at = data.find(IDS, self._before) + 14
        cut = at + self._length
        fresh, _, meta = data[cut:].partition(self._goes_on)
        if (
            at < 14
            or fresh[:1] != b","
            or meta[-5:] != b"}\n\n\r\n"
            or data[cut - len(recent) : cut] != recent
            or data[: begin + 14] != _OPENING % (len(data) - begin - 2)
            or data.find(10, begin, -4) > 0  # by an end of a line an engine could speak as the gateway
            or (ending and data.find(13, begin, -4) > 0)
        ):
            return None
        try:
            ids = self._decode(b"[%b]" % fresh[1:])
        except (MsgspecError, ValueError):
            return None
        if not ids:
            return None
        end = cut + len(fresh)
        self._length = length = end - at
        self._recent = data[end - RECENT if length > RECENT else at : end]
        self._before = at - SHORTER if at > SHORTER else 0
        self._heard_at = now
        self._crc = crc = crc32(_one(ids[0]), self._crc) if len(ids) == 1 else crc_of(ids, self._crc)
        tokens = self._tokens
        tokens += ids
        count = len(tokens)
        if not ending:
            frame = self._part.frame(ids, self._stream.detok.feed(ids), MARK % (count, crc))
            return b"%x\r\n%b\r\n" % (len(frame), frame) if frame else b""
        if count > self._due:
            self._due = count + UNREAD
            self._stream.read()
        ending %= (count, count, crc)
        if end < LONG:
            return b"%x\r\n%b%b\r\n" % (end - begin + len(ending), data[begin:end], ending)
        return b"%x\r\n" % (end - begin + len(ending)), memoryview(data)[begin:end], ending + b"\r\n"

    def send(self, chunk: Chunk) -> None:
        """What the socket does not take goes to its transport, which waits for room or tells why there will be none."""
        if self._transport.is_closing():  # the socket's number may be another client's by now
            self.close()
            return
        try:
            if isinstance(chunk, bytes):
                if (sent := write(self._client, chunk)) == len(chunk):
                    return
            elif (sent := os.writev(self._client, chunk)) == len(chunk[0]) + len(chunk[1]) + len(chunk[2]):
                return
        except OSError:
            sent = 0
        self.close()
        self._transport.write((chunk if isinstance(chunk, bytes) else b"".join(chunk))[sent:])

    def book(self) -> None:
        """Tell reader, stream and answer what went past them."""
        count = len(self._tokens)
        if more := count - self._booked:
            self._booked = count
            self._frames.passed(more, self._before, self._length, self._recent)
            self._stream.passed(more, self._crc, self._heard_at)
            self._part.passed(count, self._crc)

    def close(self) -> None:
        """Also where it was closed before."""
        if self._stream.lane is self:
            self._stream.lane = self._part.lane = None
            del self._lanes[self._number]
            self.book()

    def broke(self, error: Exception) -> None:
        """A bug of ours in `take`."""
        self.close()
        self._stream.failed(error)
