"""A keep-alive connection pool for the GET requests that poll each engine every second.

It costs about 330 us per request, against 700 us for aiohttp. A connection carries one request at a time and is reused
only after a complete response. If an idle connection turns out to be closed, the request is retried, finally on a new
one.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import cast

import httptools

At = tuple[str, int, ssl.SSLContext | None]  # host, port, TLS context
BODY_LIMIT = 4 * 2**20  # bytes per response
IDLE = 2  # idle connections per engine


class HttpPool:
    """Connections to all engines, for one event loop."""

    def __init__(self) -> None:
        self._idle: dict[At, list[_Connection]] = {}
        self._lines: set[_Connection] = set()

    async def get(self, at: At, head: bytes, timeout: float) -> tuple[int, bytes]:
        """Send `head`, a complete GET request, and return the status and body.

        Raises TimeoutError, or OSError for a refused connection or a truncated, oversized or non-HTTP response.
        """
        async with asyncio.timeout(timeout):
            while idle := self._idle.get(at):
                line = idle.pop()
                if not line.open:
                    continue
                try:
                    return await self._send_on(line, head, at)
                except ConnectionError:
                    if line.heard:
                        raise  # a truncated response, not a stale connection
            self._forget_closed()
            host, port, tls = at
            _, line = await asyncio.get_running_loop().create_connection(
                lambda: _Connection(self._lines), host, port, ssl=tls, server_hostname=host if tls else None
            )
            return await self._send_on(line, head, at)

    async def _send_on(self, line: _Connection, head: bytes, at: At) -> tuple[int, bytes]:
        try:
            answer = await line.request(head)
        except BaseException:
            line.abort()
            raise
        idle = self._idle.setdefault(at, [])
        if line.open and len(idle) < IDLE:
            idle.append(line)
        else:
            line.abort()
        return answer

    def _forget_closed(self) -> None:
        """Drop the entries of engines that are gone."""
        alive = {at: [line for line in idle if line.open] for at, idle in self._idle.items()}
        self._idle = {at: idle for at, idle in alive.items() if idle}

    def close(self) -> None:
        """Close all connections. Requests in flight raise OSError."""
        self._idle.clear()
        for line in tuple(self._lines):
            line.abort()


class _Connection(asyncio.Protocol):
    """One connection. `heard`: part of the current response has arrived."""

    def __init__(self, lines: set[_Connection]) -> None:
        self._lines = lines
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._answer: asyncio.Future[tuple[int, bytes]] | None = None
        self._body = bytearray()
        self.open = False
        self.heard = False
        self._sized = False  # the response has a length or is chunked
        self._until_eof = False  # its headers are complete, and the body ends at EOF

    def request(self, head: bytes) -> asyncio.Future[tuple[int, bytes]]:
        assert self._transport is not None
        self.heard = False
        self._body.clear()
        self._answer = asyncio.get_running_loop().create_future()
        self._transport.write(head)
        return self._answer

    def abort(self) -> None:
        self.open = False
        if self._transport is not None:
            self._transport.abort()

    def _fail(self, why: str) -> None:
        self.open = False
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ConnectionError(why))

    # asyncio.Protocol
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass it
        self._transport = transport
        self._lines.add(self)
        self.open = True

    def data_received(self, data: bytes) -> None:
        if self._answer is None or self._answer.done():
            self.abort()  # unsolicited data
            return
        self.heard = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail(f"not HTTP: {error}")
            self.abort()

    def eof_received(self) -> None:
        self.open = False
        if self._until_eof:
            self.on_message_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lines.discard(self)
        self._fail(f"connection lost: {exc}" if exc else "connection closed")

    # httptools
    def on_message_begin(self) -> None:
        self._sized = self._until_eof = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self._sized |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        self._until_eof = not self._sized and self._parser.get_status_code() >= 200

    def on_body(self, data: bytes) -> None:
        self._body += data
        if len(self._body) > BODY_LIMIT:
            self._fail(f"response larger than {BODY_LIMIT} bytes")
            self.abort()

    def on_message_complete(self) -> None:
        if self._answer is None or self._answer.done() or (status := self._parser.get_status_code()) < 200:
            return
        self.open = self.open and self._parser.should_keep_alive()
        self._answer.set_result((status, bytes(self._body)))
