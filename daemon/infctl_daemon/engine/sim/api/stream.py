"""Write responses, as an event stream or as one body at the end.

Frames are written as they arrive, one write for each batch. A slow reader gets nothing until it catches up, and then
only the newest frame. The body of an interrupted call is never terminated properly.
"""

import asyncio
from collections.abc import Callable
from email.utils import formatdate

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from infctl_daemon.engine.sim.api.frames import DONE, Answer, as_chunk

_END = as_chunk(DONE) + b"0\r\n\r\n"


class EventStream(web.StreamResponse):
    """A chunked response written straight to the transport."""

    def __init__(self, request: web.Request) -> None:
        super().__init__()
        self.encode_frame: Callable[[Answer], bytes] = Answer.chunk
        self._http_request = request
        self._unfinished = 0
        self._pending: list[bytes] = []
        self._delayed_answers: dict[Answer, None] = {}
        self._blocked = False
        self._is_finished = False
        self._wake = asyncio.Event()
        self._transport = request.transport
        self._protocol = request.protocol
        self._cut = False
        self.open = False

    # -- what aiohttp asks for ------------------------------------------------------------------------------

    @property
    def keep_alive(self) -> bool | None:
        return self.open and self._is_finished and not self._cut and self._http_request.keep_alive

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        """Nothing is left to send when the handler returns."""
        return None

    async def write_eof(self, data: bytes = b"") -> None:
        """See `prepare`."""

    # -- writing --------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Sends the headers at once: a paused engine answers 200 and then nothing."""
        self.open = True
        head = (
            f"HTTP/1.1 200 OK\r\ndate: {formatdate(usegmt=True)}\r\nserver: uvicorn\r\n"
            "content-type: text/event-stream; charset=utf-8\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        self._write(head.encode())

    def expect(self, answers: int) -> None:
        """So many answers make the body complete."""
        self._unfinished = answers

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def end_with(self, frame: bytes) -> None:
        """One frame that is no answer, and the end."""
        self._write(as_chunk(frame) + _END)
        self._is_finished = True
        self._wake.set()

    def break_off(self) -> None:
        """Ends the connection in the middle of the body."""
        self._cut = self._is_finished = True
        self._wake.set()
        if self._transport is not None:
            self._transport.close()

    def feed(self, answer: Answer) -> None:
        if self._is_finished:
            return
        if answer.finish is not None:
            self._unfinished -= 1
        if self._blocked:
            self._delayed_answers[answer] = None
        else:
            self._pending.append(self.encode_frame(answer))

    def flush(self) -> None:
        if self._blocked or self._is_finished:
            return
        if not self._unfinished:
            self._pending.append(_END)
            self._is_finished = True
            self._wake.set()
        if self._pending:
            self._write(self._pending[0] if len(self._pending) == 1 else b"".join(self._pending))
            self._pending.clear()
        if self._protocol.writing_paused and not self._is_finished:
            self._blocked = True
            self._wake.set()

    async def run(self) -> None:
        """Until the body is complete; raises ConnectionError when the reader is gone."""
        while not self._is_finished:
            await self._wake.wait()
            self._wake.clear()
            while self._blocked:
                await self._http_request.writer.drain()
                self._blocked = False
                for answer in self._delayed_answers:
                    self._pending.append(self.encode_frame(answer))
                self._delayed_answers.clear()
                self.flush()


class Whole:
    """Waits for the last frame of each of `expected` answers."""

    def __init__(self, expected: int) -> None:
        self._unfinished = expected
        self.done = asyncio.Event()

    def feed(self, answer: Answer) -> None:
        if answer.finish is not None:
            self._unfinished -= 1
            if not self._unfinished:
                self.done.set()

    def flush(self) -> None: ...
