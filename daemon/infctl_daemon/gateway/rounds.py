"""Frames of all engines in rounds: what their sockets have, what it says, what that is for streams, then for clients.

From one end to the other for each frame, the pieces of code on its way push each other out of the processor's caches;
in rounds each does all its work at once, and a token costs a quarter less (docs/performance.md). Kept true: a round
waits for nothing, each stream's frames stay in order, and how a connection ends is for its transport to tell.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import structlog

from infctl_daemon.gateway.frames import LONG, Frame
from infctl_daemon.gateway.heard import Heard
from infctl_daemon.gateway.lane import Chunk, Lane, send
from infctl_daemon.gateway.lull import Lull

if TYPE_CHECKING:  # by name, and not by what they can do: compiled, that saves each call a search
    from infctl_daemon.gateway.answer import Answer
    from infctl_daemon.gateway.upstream import Upstream

MOST: Final = 32  # sockets in a round: others get their turn in between
SHARE: Final = 8  # or one in so many of them, up to `CROWD`: a round costs as much as two or three frames do
CROWD: Final = 128
FEW: Final = 8
HURRY: Final = 0.02  # so many seconds after somebody new came, or was answered: tokens cost more then,
SPARE: Final = 0.02  # so only who had nothing left to read within so many seconds can afford it
PIECE: Final = 64 * 1024
CACHED: Final = 128 * 1024  # bytes: so many are handled before more are read, while the processor still has them
READABLE: Final[int] = select.EPOLLIN
read: Final = os.read
log = structlog.get_logger()

Pieces = Sequence[bytes | memoryview]


def _write(transport: asyncio.Transport, pieces: Pieces, size: int) -> None:
    """A copy costs less than the bookkeeping for several pieces, unless it is a long one."""
    if size < LONG:
        transport.write(b"".join(pieces))
    else:
        transport.writelines(pieces)


class Rounds:
    """Of one event loop."""

    def __init__(self, heard: Heard | None = None, lull: Lull | None = None) -> None:
        self._lull = lull or Lull()
        self._heard = heard or Heard(time.monotonic)
        self._lanes: dict[int, Lane] = {}
        self._epoll: select.epoll | None = None
        self._taken: dict[int, tuple[Upstream, asyncio.Transport]] = {}
        self._mouths: list[Answer] = []
        self._hurry_until = 0.0
        self._gives_way = self._gave_way = False
        self._all_read = 0.0  # when that was so last
        self._late: list[tuple[asyncio.Transport, Pieces, int]] | None = None

    def take(self, transport: asyncio.Transport, ear: Upstream) -> int:
        """From now on a plain socket is read here. The number is for `leave`, which comes before the socket closes."""
        if self._epoll is None:
            self._epoll = select.epoll()
            loop = asyncio.get_running_loop()
            loop.add_reader(self._epoll.fileno(), loop.call_soon, self._round)  # after what else is there: it is newer
        transport.pause_reading()
        sock = transport.get_extra_info("socket")
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)  # else each read sends its own acknowledgement
        number: int = sock.fileno()
        self._taken[number] = ear, transport
        self._epoll.register(number, select.EPOLLIN)
        return number

    def calm(self, ear: Upstream) -> None:
        """Outside of a round: what it has heard is dealt with."""
        ear.calm(self._lanes)

    def hurry(self) -> None:
        """Somebody new is to be served, which takes several turns of the loop."""
        self._hurry_until = time.monotonic() + HURRY

    def give_way(self) -> None:
        """Somebody's request can be read with the loop's next turn: this one has no round, unless the last had none."""
        self._gives_way = not self._gave_way

    def leave(self, number: int) -> None:
        """Also where it was left before."""
        if (lane := self._lanes.get(number)) is not None:
            lane.close()
        if self._taken.pop(number, None) is not None:
            assert self._epoll is not None
            self._epoll.unregister(number)

    def soon(self, mouth: Answer) -> None:
        """Let it speak in this round, after all were heard; outside of one, at once."""
        if self._late is None:
            mouth.say()
        else:
            self._mouths.append(mouth)

    def write(self, transport: asyncio.Transport, pieces: Pieces, size: int) -> None:
        """`size` bytes, at the end of the round, or at once outside of one. A client that has gone is told nothing."""
        if self._late is not None:
            self._late.append((transport, pieces, size))
        elif not transport.is_closing():
            _write(transport, pieces, size)

    def _round(self) -> None:
        assert self._epoll is not None
        self._gave_way, self._gives_way = self._gives_way, False
        if self._gave_way:
            return
        now = time.monotonic()
        if now < self._hurry_until:
            most = FEW if now < self._all_read + SPARE else MOST
        else:
            most = min(CROWD, max(MOST, len(self._taken) // SHARE))
        ready = self._epoll.poll(0, most)
        if len(ready) < most:
            self._all_read = now
        pieces: list[tuple[int, bytes]] = []
        size = 0
        for number, events in ready:
            if size > CACHED:
                self._handle(pieces)
                pieces, size = [], 0
            if events == READABLE:
                try:
                    if data := read(number, PIECE):
                        pieces.append((number, data))
                        size += len(data)
                        continue
                except (BlockingIOError, InterruptedError):
                    continue
            _, transport = self._taken[number]
            self.leave(number)  # it ended or broke: its transport reads what is left, and tells how
            transport.resume_reading()
        self._handle(pieces)
        self._lull.frames(now, len(ready), len(self._taken))

    def _handle(self, pieces: list[tuple[int, bytes]]) -> None:
        if others := self._by_lanes(pieces):
            self._the_long_way([self._taken[number][0] for number, _ in others], [data for _, data in others])

    def _by_lanes(self, pieces: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Returns those that no lane took."""
        now = self._heard.awake()  # first: after a long sleep no lane stays open
        lanes, last = self._lanes, self._heard.last
        chunks: list[Chunk] = []
        others: list[tuple[int, bytes]] = []
        for number, data in pieces:
            if (lane := lanes.get(number)) is not None:
                try:
                    if (chunk := lane.take(data, now)) is None:
                        chunk = lane.take_last(data, now)
                except Exception as error:
                    lane.broke(error)
                    continue
                if chunk is not None:
                    last[lane.launch] = now
                    chunks.append(chunk)
                    continue
                lane.close()
            others.append((number, data))
        send(chunks)
        return others

    def _the_long_way(self, ears: list[Upstream], pieces: list[bytes]) -> None:
        late = self._late = []
        try:
            self._hear(ears, pieces)
            for mouth in self._mouths:
                try:
                    mouth.say()
                except Exception as error:
                    mouth.broke(error)
        finally:
            self._late = None
            self._mouths.clear()
        for transport, answer, size in late:
            if not transport.is_closing():
                _write(transport, answer, size)
        for ear in ears:
            ear.calm(self._lanes)

    def _hear(self, ears: list[Upstream], pieces: list[bytes]) -> None:
        frames: list[Frame | None] = []
        for number in range(len(ears)):
            try:
                frames.append(ears[number].one_frame(pieces[number]))
            except Exception:
                frames.append(None)  # it is read once more below, and fails there
        for number in range(len(ears)):
            ear, frame = ears[number], frames[number]
            try:
                if frame is not None:
                    ear.tell(frame)
                else:
                    ear.data_received(pieces[number])
            except Exception as error:  # one connection's trouble, and not the others'
                log.error("attempt.failed", exc_info=error)
                ear.give_up()
