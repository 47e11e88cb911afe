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
import zlib
from typing import TYPE_CHECKING, Final

from msgspec import MsgspecError

from infctl_daemon.gateway.frames import BEGIN, IDS, RECENT, SHORTER, FrameReader
from infctl_daemon.gateway.sse import MARK

if TYPE_CHECKING:
    from infctl_daemon.gateway.answer import Part
    from infctl_daemon.gateway.stream import Stream

UNREAD: Final = 256  # tokens whose text is made together: no more, as frames wait meanwhile
STRIDE: Final = 16  # tokens after which the places that a frame is searched from are moved up
_OPENING: Final = b"%x\r\n" + BEGIN
_CLOSING: Final = b"}\n\n\r\n"
crc32: Final = zlib.crc32
writev: Final = os.writev

Chunk = tuple["Lane", int, tuple[bytes | memoryview, ...], int]  # with the client's socket, in pieces, and its size


def send(chunks: list[Chunk]) -> None:
    """In the turn of the loop in which they were taken."""
    for lane, client, pieces, size in chunks:
        try:
            sent = writev(client, pieces)
        except OSError:
            sent = 0
        if sent != size:
            lane.overflow(b"".join(pieces)[sent:])


class Lane:
    """Open from its making to `close`, and for so long in `lanes` under the `number` of the engine's socket.

    Nothing may wait for the client, neither in `part` nor in its `transport`, and no part of a frame in `frames`.
    `ending` follows the engine's own text and ids where the client gets those (`GenerateSurface.ending`), or is empty.
    """

    __slots__ = ("_before", "_beyond", "_booked", "_client", "_crc", "_due", "_ending", "_frames", "_goes_on",
                 "_heard_at", "_ids_of", "_lanes", "_number", "_part", "_read_at", "_recent", "_skipped", "_stream",
                 "_tokens", "_transport", "launch")  # fmt: skip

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
        self._ending = ending and ending + b"\r\n"
        self._ids_of = frames.spellings.__getitem__
        self._goes_on = frames.goes_on.removeprefix(b"]")
        self._beyond = self._goes_on + b"\xff"
        self._before, length, self._recent = frames.place
        self._skipped = len(IDS) + length - len(self._recent)  # bytes from where `IDS` stands to the recent ones
        self._tokens, self._crc, self._heard_at = stream.tokens, stream.crc, stream.heard_at
        self._booked = self._due = len(stream.tokens)
        self._read_at = self._booked + stream.crc % UNREAD  # streams that began together are not due together
        self.launch = stream.launch
        lanes[number] = stream.lane = part.lane = self

    def take(self, data: bytes, now: float) -> Chunk | None:
        """Commit the ids of an HTTP chunk with one frame; what `send` is to be given. None: not for a lane."""
        ending = self._ending
        begin = data.find(10) + 1
        try:
            cut = data.index(IDS, self._before) + self._skipped
            ids, _, meta = data[cut:].partition(b"]")
            said = ids.removeprefix(self._recent)
            fresh, packed = self._ids_of(said)
        except (MsgspecError, ValueError):
            return None
        if (
            said == ids
            or not self._goes_on <= meta < self._beyond  # as `startswith`, for half the price
            or meta[-5:] != _CLOSING
            or data[: begin + 14] != _OPENING % (len(data) - begin - 2)
            or data.find(10, begin, -4) > 0  # by an end of a line an engine could speak as the gateway
            or (ending and data.rfind(13, begin, -4) > 0)
            or self._transport.is_closing()  # the socket's number may be another client's by now
        ):
            return None
        self._crc = crc = crc32(packed, self._crc)
        self._recent, self._heard_at, tokens = ids, now, self._tokens
        tokens += fresh
        if (count := len(tokens)) > self._due:
            self._move_up(cut - self._skipped, count)
        if not ending:
            frame = self._part.frame(fresh, self._stream.detok.feed(fresh), MARK % (count, crc))
            chunk = frame and b"%x\r\n%b\r\n" % (len(frame), frame)
            return self, self._client, (chunk,), len(chunk)
        ending %= (count, count, crc)
        end = cut + len(ids)
        size = end - begin + len(ending)
        head = b"%x\r\n" % (size - 2)
        return self, self._client, (head, memoryview(data)[begin:end], ending), len(head) + size

    def _move_up(self, at: int, count: int) -> None:
        """What need not be done for each token. `at`: where the ids stood in the last frame."""
        self._due, self._before = count + STRIDE, max(0, at - SHORTER)
        if (old := len(self._recent) - RECENT) > 0:
            self._skipped += old
            self._recent = self._recent[old:]
        if self._ending and count > self._read_at:
            self._read_at = count + UNREAD - STRIDE
            self._stream.read()

    def take_last(self, data: bytes, now: float) -> Chunk | None:
        """As `take`, of several such chunks: who fell behind needs the last one only, which repeats the others."""
        *chunks, rest = data.split(_CLOSING)
        if rest or len(chunks) < 2:
            return None
        for chunk in chunks[:-1]:
            size, _, said = chunk.partition(b"\r\n")
            if size != b"%x" % (len(said) + 3) or 10 in said or said.rfind(self._goes_on) < 0:
                return None
        return self.take(chunks[-1] + _CLOSING, now)

    def overflow(self, rest: bytes) -> None:
        """What the socket did not take goes to its transport, which waits for room or tells why there will be none."""
        self.close()
        if not self._transport.is_closing():
            self._transport.write(rest)

    def book(self) -> None:
        """Tell reader, stream and answer what went past them."""
        count = len(self._tokens)
        if more := count - self._booked:
            self._booked = count
            length = self._skipped - len(IDS) + len(self._recent)
            self._frames.passed(more, self._before, length, self._recent)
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
