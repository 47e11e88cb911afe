"""One attempt's HTTP connection to an engine, parsed as bytes arrive (R12) and reported through callbacks.

A frame needs no task and no timer. A connection comes from the connection pool if that has one, and returns to it
once the response has been read completely.
"""

import asyncio
import ssl
import time
from dataclasses import dataclass
from typing import Final, Protocol, cast

import httptools
import structlog

from infctl.domain.request.events import Break
from infctl_daemon.gateway.errors import INTERNAL_ERROR
from infctl_daemon.gateway.upstream.connect_error import classify_connect_error
from infctl_daemon.gateway.upstream.frames import BadFrame, CumulativeReader, Frame, FrameReader
from infctl_daemon.gateway.upstream.poller import FastPath, Poller
from infctl_daemon.gateway.upstream.pool import ConnectionPool

CONNECT_TIMEOUT: Final = 2.0  # allows for one lost SYN, which Linux sends again after 1 s
TLS_TIMEOUT: Final = 5.0  # includes the handshake; a failover starts hundreds at once
CLOSE_TIMEOUT: Final = 1.0  # seconds to wait for the end of the response after its last frame
CONNECT_STEPS: Final = 20  # a connection needs several turns of our loop, and slow ones are not the engine's fault
BODY_LIMIT: Final = 64 * 1024  # of an error, of which only the message is shown
FRAME_LIMIT: Final = 128 * 1024 * 1024  # a cumulative frame of 30,000 tokens with 20 alternatives each takes 20 MiB
LONG_FRAME_BYTES: Final = 32 * 1024  # bytes; after a longer cumulative frame, others are skipped
SKIP_FACTOR: Final = 100  # for this many times as long as it took to parse
MAX_SKIP_SECONDS: Final = 0.25  # a reader would notice a longer pause
log = structlog.get_logger()


class AttemptListener(Protocol):
    """Receives a connection's events. `on_end` is called once, last, and never after `EngineConnection.close`."""

    def on_frame(self, frame: Frame) -> None: ...

    def on_drained(self, fast_paths: dict[int, FastPath], fd: int) -> None:
        """Called by the poller when no partial frame is buffered, so a fast path may take over."""

    def on_end(self, end: ConnectionEnd) -> None: ...


@dataclass(slots=True)
class ConnectionEnd:
    """How a connection ended. `done`: the body ended with [DONE]. `bug`: the gateway failed, not the engine."""

    connected: bool
    status: int
    done: bool
    why: str
    body: bytes = b""
    bug: bool = False
    reset: bool = False
    connect_failure: Break = Break.REFUSED  # unless `connected`


class EngineConnection(asyncio.Protocol):
    """POSTs one request and reads its event stream."""

    def __init__(self, listener: AttemptListener, request: bytes, frames: FrameReader) -> None:
        self._listener: AttemptListener | None = listener
        self._payload = request
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._status = 0
        self._buffer = bytearray()
        self._scanned = 0
        self._done = False
        self._chunk_complete = self._between_chunks = False  # the parser is between two chunks
        self._poller: Poller | None = None
        self._pool: ConnectionPool | None = None  # receives the connection after a clean response
        self._address = ("", 0)
        self._tls: ssl.SSLContext | None = None
        self._reusable = False  # the response ended cleanly, with no bytes after it
        self._fd: int | None = None
        self._skip_until = 0.0
        self._connect_failure = Break.REFUSED
        self.frames = frames
        self.has_connected = False

    def start(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        poller: Poller | None = None,
        pool: ConnectionPool | None = None,
    ) -> None:
        """Connect in the background and report the outcome to the listener."""
        self._poller = poller
        self._tls = tls
        if pool is not None:
            self._pool = pool
            self._address = (host, port)
            if (transport := pool.take(self._address)) is not None:
                transport.set_protocol(self)
                self.connection_made(transport)
                return
        self._task = asyncio.get_running_loop().create_task(self._connect(host, port, tls))
        self._await_connection(TLS_TIMEOUT if tls else CONNECT_TIMEOUT)

    async def _connect(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        name = host if tls else None
        try:
            await asyncio.get_running_loop().create_connection(lambda: self, host, port, ssl=tls, server_hostname=name)
        except OSError as error:
            self._connect_failure, why = classify_connect_error(error)
            self._end(False, why)
        finally:
            if self._transport is None:  # `connection_lost` will not be called, and the prompt must be freed
                self._forget_parser()
                if self._timer is not None:
                    self._timer.cancel()

    def _await_connection(self, timeout: float, steps: int = CONNECT_STEPS) -> None:
        if self._listener is None or self._transport is not None:
            return
        if steps:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(timeout / CONNECT_STEPS, self._await_connection, timeout, steps - 1)
            return
        self._end(False, "connection timed out")
        self.close()

    def close(self, *, gently: bool = False) -> None:
        """Stop reporting to the listener, and reset the connection.

        With `gently`, the last frame has arrived: close cleanly, or read the rest and return it to the pool.
        """
        self._listener = None
        if self._task is not None and not self._task.done() and self._transport is None:
            self._task.cancel()
        if self._transport is None or self._transport.is_closing():
            return
        if not gently:
            self.abort()
        elif self._pool is None:
            self._transport.close()
        else:
            self._timer = asyncio.get_running_loop().call_later(CLOSE_TIMEOUT, self.abort)

    def _return_to_pool(self) -> None:
        """Return the connection to the pool."""
        transport = self._transport
        if self._pool is not None and transport is not None and not transport.is_closing():
            self._transport = None
            self._detach()
            transport.resume_reading()
            self._pool.put(self._address, transport)

    def _detach(self) -> None:
        if self._poller is not None and self._fd is not None:
            self._poller.unregister(self._fd)
        if self._timer is not None:
            self._timer.cancel()
        self._forget_parser()

    def _forget_parser(self) -> None:
        """Break the reference cycle with the parser."""
        self._parser = None

    # asyncio.Protocol
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass it
        self._transport = transport
        self.has_connected = True
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is None:
            transport.abort()
            return
        transport.write(self._payload)
        self._payload = b""

    def data_received(self, data: bytes) -> None:
        if self._poller is None or self._fd is None or not self._poller.add(self._fd, data):
            self.parse(data)

    def parse(self, data: bytes) -> None:
        if self._listener is None and self._pool is None:
            return
        if self._parser is not None:
            self._parse(data, self._parser)
        if self._fd is None and self._poller is not None and self.frames.count and self._listener is not None:
            assert self._transport is not None
            if self._transport.is_closing():
                return
            self._fd = self._poller.register(self._transport, self)  # only now, so the first token is not batched
            self._poller.drained(self)

    def _parse(self, data: bytes, parser: httptools.HttpResponseParser) -> None:
        try:
            parser.feed_data(data)
            self._between_chunks = self._chunk_complete and self._status == 200 and data.endswith(b"\r\n")
        except httptools.HttpParserCallbackError as error:
            self._on_internal_error(error)
        except httptools.HttpParserError as error:
            self._end(True, f"invalid HTTP: {error}")
        if self._reusable:
            self._return_to_pool()

    def drained(self, fast_paths: dict[int, FastPath]) -> None:
        """Offer a fast path, now that all received data is handled and written to clients."""
        if self._listener is not None and self._fd is not None and self._between_chunks and not self._buffer:
            self._listener.on_drained(fast_paths, self._fd)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _on_internal_error(self, error: Exception) -> None:
        """End the attempt after a bug in the gateway."""
        log.error("attempt.failed", exc_info=error)
        self._end(True, INTERNAL_ERROR, bug=True)

    def connection_lost(self, exc: Exception | None) -> None:
        self._pool = None
        if self._poller is not None:
            self._poller.handle_decrypted()  # the last frames may be among them
        self._detach()
        self._end(True, f"connection reset: {exc}" if exc else "connection closed", reset=exc is not None)

    # httptools
    def on_message_begin(self) -> None:
        if self._reusable:
            self.abort()

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        self._status = self._parser.get_status_code()
        if self._pool is not None:
            self._pool.renew(self._address, self._tls)  # not earlier, or the new connection would delay this request

    def on_chunk_header(self) -> None:
        self._chunk_complete = False

    def on_chunk_complete(self) -> None:
        self._chunk_complete = True

    def on_body(self, data: bytes) -> None:
        if self._listener is None:
            return
        buffer = self._buffer
        buffer += data
        if self._status != 200:
            del buffer[BODY_LIMIT:]
            return
        while self._listener is not None:
            end = buffer.find(b"\n\n", self._scanned)
            if end < 0:
                self._scanned = max(0, len(buffer) - 1)
                if len(buffer) > FRAME_LIMIT:
                    self._end(True, f"a frame is larger than {FRAME_LIMIT >> 20} MiB")
                return
            block = bytes(buffer[:end])
            del buffer[: end + 2]
            self._scanned = 0
            self._handle_event(block)

    def on_message_complete(self) -> None:
        assert self._parser is not None
        self._reusable = self._pool is not None and self._status == 200 and self._parser.should_keep_alive()
        if self._reusable:
            self._report_end(True, "response ended")
        else:
            self._end(True, "response ended")

    def _handle_event(self, block: bytes) -> None:
        if not block.startswith(b"data:"):
            return
        data = block[5:].strip()
        if data == b"[DONE]":
            self._done = True
            return
        self._handle_frame(data)

    def _handle_frame(self, data: bytes) -> None:
        listener = self._listener
        if listener is None:
            return
        may_skip = len(data) > LONG_FRAME_BYTES and isinstance(self.frames, CumulativeReader)
        if may_skip and (started_at := time.monotonic()) < self._skip_until and b'"finish_reason":null' in data:
            return  # frames are cumulative, so the next one covers this one
        try:
            frame = self.frames.read(data)
        except BadFrame as error:
            self._end(True, f"bad frame: {error}")
            return
        if may_skip:
            self._skip_until = started_at + min(MAX_SKIP_SECONDS, SKIP_FACTOR * (time.monotonic() - started_at))
        listener.on_frame(frame)

    def _end(self, connected: bool, why: str, *, bug: bool = False, reset: bool = False) -> None:
        self._report_end(connected, why, bug=bug, reset=reset)
        self.abort()

    def _report_end(self, connected: bool, why: str, *, bug: bool = False, reset: bool = False) -> None:
        listener = self._listener
        self._listener = None
        if listener is not None:
            body = bytes(self._buffer) if self._status != 200 else b""
            end = ConnectionEnd(
                connected=connected and self._status != 0,
                status=self._status,
                done=self._done,
                why=why,
                body=body,
                bug=bug,
                reset=reset,
                connect_failure=self._connect_failure,
            )
            listener.on_end(end)
