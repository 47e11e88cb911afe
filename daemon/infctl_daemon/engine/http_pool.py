"""A keep-alive connection pool for the GET requests that poll each engine every second.

A poll costs about 290 us of CPU, against 640 us with aiohttp. With eight groups that would add 0.3 % of a core to the
idle daemon, whose target is 1 %.

A connection carries one request at a time and is reused only after a complete response. If an idle connection turns out
to be closed, the request is retried, finally on a new one.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import cast

import httptools

Address = tuple[str, int, ssl.SSLContext | None]  # host, port, TLS context
BODY_LIMIT = 4 * 2**20  # bytes per response
MAX_IDLE_PER_ENGINE = 2  # idle connections per engine


class HttpPool:
    """Connections to all engines, for one event loop."""

    def __init__(self) -> None:
        self._idle: dict[Address, list[_Connection]] = {}
        self._connections: set[_Connection] = set()

    async def get(self, address: Address, head: bytes, timeout: float) -> tuple[int, bytes]:
        """Send `head`, a complete GET request, and return the status and body.

        Raises TimeoutError, or OSError for a refused connection or a truncated, oversized or non-HTTP response.
        """
        async with asyncio.timeout(timeout):
            while idle := self._idle.get(address):
                connection = idle.pop()
                if not connection.is_open:
                    continue
                try:
                    return await self._send_on(connection, head, address)
                except ConnectionError:
                    if connection.has_received:
                        raise  # a truncated response, not a stale connection
            self._forget_closed()
            host, port, tls = address
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: _Connection(self._connections), host, port, ssl=tls, server_hostname=host if tls else None
            )
            return await self._send_on(connection, head, address)

    async def _send_on(self, connection: _Connection, head: bytes, address: Address) -> tuple[int, bytes]:
        try:
            response = await connection.request(head)
        except BaseException:
            connection.abort()
            raise
        idle = self._idle.setdefault(address, [])
        if connection.is_open and len(idle) < MAX_IDLE_PER_ENGINE:
            idle.append(connection)
        else:
            connection.abort()
        return response

    def _forget_closed(self) -> None:
        """Drop the entries of engines that are gone."""
        alive = {
            address: [connection for connection in idle if connection.is_open] for address, idle in self._idle.items()
        }
        self._idle = {address: idle for address, idle in alive.items() if idle}

    def close(self) -> None:
        """Close all connections. Requests in flight raise OSError."""
        self._idle.clear()
        for connection in tuple(self._connections):
            connection.abort()


class _Connection(asyncio.Protocol):
    """One connection. `has_received`: part of the current response has arrived."""

    def __init__(self, connections: set[_Connection]) -> None:
        self._connections = connections
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._response: asyncio.Future[tuple[int, bytes]] | None = None
        self._body = bytearray()
        self.is_open = False
        self.has_received = False
        self._sized = False  # the response has a length or is chunked
        self._until_eof = False  # its headers are complete, and the body ends at EOF

    def request(self, head: bytes) -> asyncio.Future[tuple[int, bytes]]:
        assert self._transport is not None
        self.has_received = False
        self._body.clear()
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(head)
        return self._response

    def abort(self) -> None:
        self.is_open = False
        if self._transport is not None:
            self._transport.abort()

    def _fail(self, message: str) -> None:
        self.is_open = False
        if self._response is not None and not self._response.done():
            self._response.set_exception(ConnectionError(message))

    # asyncio.Protocol
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass it
        self._transport = transport
        self._connections.add(self)
        self.is_open = True

    def data_received(self, data: bytes) -> None:
        if self._response is None or self._response.done():
            self.abort()  # unsolicited data
            return
        self.has_received = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail(f"not HTTP: {error}")
            self.abort()

    def eof_received(self) -> None:
        self.is_open = False
        if self._until_eof:
            self.on_message_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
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
        if self._response is None or self._response.done() or (status := self._parser.get_status_code()) < 200:
            return
        self.is_open = self.is_open and self._parser.should_keep_alive()
        self._response.set_result((status, bytes(self._body)))
