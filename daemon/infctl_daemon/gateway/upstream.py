"""One attempt on one worker: a connection of its own, read as bytes arrive (R12), told in callbacks.

No task and no timer runs for a frame: the transport's callback parses it and hands it over at once. A plain connection
comes from `spares` where there is one, and goes there once its answer is read to the last byte.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from typing import Final, Protocol, cast

import httptools
import structlog

from infctl.domain.tls_failure import explain
from infctl_daemon.gateway.errors import A_BUG
from infctl_daemon.gateway.frames import BadFrame, Frame, FrameReader
from infctl_daemon.gateway.lane import Lane
from infctl_daemon.gateway.rounds import Rounds
from infctl_daemon.gateway.spares import Spares
from infctl_daemon.gateway.wire import Wire

CONNECT_TIMEOUT: Final = 2.0
TLS_TIMEOUT: Final = 5.0  # the same with a handshake: after a fault there are hundreds at once
LAST_BYTES: Final = 1.0  # seconds from the last frame to the end of its response
LATE: Final = 0.1  # seconds behind its own timers: a loop that is later than that has no judgement on others
BODY_LIMIT: Final = 64 * 1024
FRAME_LIMIT: Final = 128 * 1024 * 1024  # cumulative: 30,000 tokens with twenty alternatives each are 20 MiB
SLOW: Final = 0.001  # seconds: a frame that took longer is followed by a rest of ten times as much
REST: Final = 0.25
log = structlog.get_logger()


class AttemptListener(Protocol):
    """Who is told. `on_end` comes exactly once, last; never after `Upstream.close`."""

    def on_frame(self, frame: Frame) -> None: ...

    def on_calm(self, lanes: dict[int, Lane], number: int) -> None:
        """All frames are dealt with, and no part of another has come: a lane may take the next. Only in rounds."""

    def on_end(self, end: End) -> None: ...


class End:
    """How the attempt's connection ended. `done`: the body ended with [DONE]; `bug`: we failed, and not the engine."""

    __slots__ = ("body", "bug", "connected", "done", "status", "why")

    def __init__(
        self, connected: bool, status: int, done: bool, why: str, body: bytes = b"", *, bug: bool = False
    ) -> None:
        self.connected = connected
        self.status = status
        self.done = done
        self.why = why
        self.body = body
        self.bug = bug


class Upstream:
    """POSTs one request to `/generate` and reads its event stream. An `asyncio.Protocol`, but no child of it: compiled,
    that would cost each look at a field a search.
    """

    __slots__ = (
        "__weakref__",
        "_at",
        "_between",
        "_buffer",
        "_chunk_over",
        "_done",
        "_listener",
        "_parser",
        "_payload",
        "_rests_until",
        "_rounds",
        "_scanned",
        "_spares",
        "_status",
        "_taken",
        "_task",
        "_timer",
        "_transport",
        "_whole",
        "frames",
    )  # fmt: skip

    def __init__(
        self, listener: AttemptListener, head: bytes, body: bytes, vocab_size: int, *, keep_meta: bool = False
    ) -> None:
        self._listener: AttemptListener | None = listener
        self._payload = (head, body)
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._status = 0
        self._buffer = bytearray()
        self._scanned = 0
        self._done = False
        self._chunk_over = self._between = False  # the parser stands between two chunks
        self._rounds: Rounds | None = None
        self._spares: Spares | None = None  # where the connection goes if its answer ends well
        self._at = ("", 0)
        self._whole = False  # it did, and nothing came after it
        self._taken: int | None = None
        self._rests_until = 0.0
        self.frames = FrameReader(vocab_size, keep_meta=keep_meta)

    def start(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        rounds: Rounds | None = None,
        spares: Spares | None = None,
        asked: asyncio.Transport | None = None,
    ) -> None:
        """Connect in the background; every outcome is told to the listener. `rounds` and `spares` are for what is not
        encrypted; `asked` is one of those on which the request has left already.
        """
        self._rounds = None if tls else rounds
        if not tls and spares is not None:
            self._spares, self._at = spares, (host, port)
            if (ready := asked or spares.take(self._at)) is not None:
                ready.set_protocol(cast("asyncio.Protocol", self))
                self.connection_made(ready)
                return
            if (wire := spares.wires.open(self._at, cast("asyncio.Protocol", self))) is not None:
                self.connection_made(wire)
                if wire.connecting:
                    self._await_connection(CONNECT_TIMEOUT)
                return
        self._task = asyncio.get_running_loop().create_task(self._connect(host, port, tls))
        self._await_connection(TLS_TIMEOUT if tls else CONNECT_TIMEOUT)

    async def _connect(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        name = host if tls else None
        try:
            us = cast("asyncio.Protocol", self)
            await asyncio.get_running_loop().create_connection(lambda: us, host, port, ssl=tls, server_hostname=name)
        except OSError as error:
            known = explain(str(error), "the engine") if tls else None
            self._end(False, f"{known.message}: {known.hint}" if known else error.strerror or str(error))
        finally:
            if self._transport is None:  # `connection_lost` will not come, and the whole prompt is still here
                self._forget_parser()
                if self._timer is not None:
                    self._timer.cancel()

    def _await_connection(self, patience: float, again: int = 2) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(patience, self._no_connection, patience, loop.time() + patience, again)

    def _no_connection(self, patience: float, due: float, again: int) -> None:
        if self._listener is None or self._is_connected():
            return
        if again and asyncio.get_running_loop().time() > due + LATE:
            self._await_connection(patience, again - 1)  # we were late ourselves: it may have answered long ago
            return
        self._end(False, "no connection in time")
        self.close()

    def _is_connected(self) -> bool:
        transport = self._transport
        return not transport.connecting if isinstance(transport, Wire) else transport is not None

    def close(self, *, gently: bool = False) -> None:
        """Forget the attempt: nothing is told from now on, the engine sees the connection close (or reset).

        `gently`: it has said its last frame, and the few bytes behind that are waited for.
        """
        self._listener = None
        if self._task is not None and not self._task.done() and self._transport is None:
            self._task.cancel()
        if self._transport is None or self._transport.is_closing():
            return
        if not gently:
            self.give_up()
        elif self._spares is None:
            self._transport.close()
        else:
            if self._timer is not None:
                self._timer.cancel()  # a wire that took its time to connect has left it
            self._timer = asyncio.get_running_loop().call_later(LAST_BYTES, self.give_up)

    def _spare(self) -> None:
        """The connection is not ours any more."""
        transport = self._transport
        if self._spares is not None and transport is not None and not transport.is_closing():
            self._transport = None
            self._let_go()
            transport.resume_reading()
            self._spares.keep(self._at, transport)

    def _let_go(self) -> None:
        if self._rounds is not None and self._taken is not None:
            self._rounds.leave(self._taken)
        if self._timer is not None:
            self._timer.cancel()
        self._forget_parser()

    def _forget_parser(self) -> None:
        """It knows us, too: both would stay until garbage is looked for."""
        self._parser = None

    # asyncio.Protocol
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's are none by name
        self._transport = transport
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is None:
            transport.abort()
            return
        transport.write(b"".join(self._payload))
        self._payload = (b"", b"")

    def data_received(self, data: bytes) -> None:
        if self._listener is None and self._spares is None:
            return
        if (frame := self.one_frame(data)) is not None:
            self.tell(frame)
        elif self._parser is not None:
            self._parse(data, self._parser)
        if self._taken is None and self._rounds is not None:
            self._rounds.hurry()
            if self.frames.count and self._listener is not None:
                assert self._transport is not None
                self._taken = self._rounds.take(self._transport, self)  # the first token did not wait for a round
                self._rounds.calm(self)

    def _parse(self, data: bytes, parser: httptools.HttpResponseParser) -> None:
        try:
            parser.feed_data(data)
            self._between = self._chunk_over and self._status == 200 and data.endswith(b"\r\n")
        except httptools.HttpParserCallbackError as error:
            self._failed(error)
        except httptools.HttpParserError as error:
            self._end(True, f"no HTTP: {error}")
        if self._whole:
            self._spare()

    def one_frame(self, data: bytes) -> Frame | None:
        """Most pieces are a chunk with one frame: the parser need not see it, and stands where it stood. None: it must.

        Nobody is told yet.
        """
        if not self._between or self._buffer:
            return None
        if data[-5:] != b"}\n\n\r\n":  # a slice costs less than `endswith`, here and in `frames`
            return None
        at = data.find(b"\r\n", 0, 10)
        if at < 0 or data[:at] != b"%x" % (len(data) - at - 4):
            return None
        return self.frames.next(data, at + 2, -5)

    def tell(self, frame: Frame) -> None:
        """Of what `one_frame` read, unless the attempt was given up meanwhile."""
        if (listener := self._listener) is None:
            return
        try:
            listener.on_frame(frame)
        except Exception as error:
            self._failed(error)

    def calm(self, lanes: dict[int, Lane]) -> None:
        """After what has come was dealt with, and its clients were written to."""
        if self._listener is not None and self._taken is not None and self._between and not self._buffer:
            self._listener.on_calm(lanes, self._taken)

    def give_up(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _failed(self, error: Exception) -> None:
        """Our own bug, not the engine's."""
        log.error("attempt.failed", exc_info=error)
        self._end(True, A_BUG, bug=True)

    def connection_lost(self, exc: Exception | None) -> None:
        self._let_go()
        if isinstance(exc, OSError) and not self._is_connected():
            self._end(False, exc.strerror or str(exc))
        else:
            self._end(True, f"connection reset: {exc}" if exc else "connection closed")

    def eof_received(self) -> None:
        """`connection_lost` follows."""

    def pause_writing(self) -> None:
        """A long prompt leaves as it can: nothing is written after it."""

    def resume_writing(self) -> None: ...

    # httptools
    def on_message_begin(self) -> None:
        if self._whole:
            self.give_up()

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        self._status = self._parser.get_status_code()
        if self._spares is not None:
            self._spares.renew(self._at)  # not before: the engine would take that in first, and then this request

    def on_chunk_header(self) -> None:
        self._chunk_over = False

    def on_chunk_complete(self) -> None:
        self._chunk_over = True

    def on_body(self, data: bytes) -> None:
        if self._listener is None:
            return
        buffer = self._buffer
        if not buffer and self._status == 200 and data.endswith(b"}\n\n") and (frame := self.frames.next(data, 0, -3)):
            self._listener.on_frame(frame)
            return
        buffer += data
        if self._status != 200:
            del buffer[BODY_LIMIT:]
            return
        while self._listener is not None:
            at = buffer.find(b"\n\n", self._scanned)
            if at < 0:
                self._scanned = max(0, len(buffer) - 1)
                if len(buffer) > FRAME_LIMIT:
                    self._end(True, f"a frame is larger than {FRAME_LIMIT >> 20} MiB")
                return
            block = bytes(buffer[:at])
            del buffer[: at + 2]
            self._scanned = 0
            self._block(block)

    def on_message_complete(self) -> None:
        assert self._parser is not None
        self._whole = self._spares is not None and self._status == 200 and self._parser.should_keep_alive()
        if self._whole:
            self._tell_end(True, "response ended")
        else:
            self._end(True, "response ended")

    def _block(self, block: bytes) -> None:
        if not block.startswith(b"data:"):
            return
        data = block[5:].strip()
        if data == b"[DONE]":
            self._done = True
            return
        self._frame(data)

    def _frame(self, data: bytes) -> None:
        listener = self._listener
        if listener is None:
            return
        whole = self.frames.keep_meta
        if whole and (began := time.monotonic()) < self._rests_until and b'"finish_reason":null' in data:
            return  # the next one has all that this one says
        try:
            frame = self.frames.read(data)
        except BadFrame as error:
            self._end(True, f"bad frame: {error}")
            return
        if whole and (took := time.monotonic() - began) > SLOW:
            self._rests_until = began + min(REST, 10 * took)
        listener.on_frame(frame)

    def _end(self, connected: bool, why: str, *, bug: bool = False) -> None:
        self._tell_end(connected, why, bug=bug)
        self.give_up()

    def _tell_end(self, connected: bool, why: str, *, bug: bool = False) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            body = bytes(self._buffer) if self._status != 200 else b""
            listener.on_end(End(connected and (self._status != 0), self._status, self._done, why, body, bug=bug))
