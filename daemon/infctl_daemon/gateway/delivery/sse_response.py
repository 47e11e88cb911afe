"""An SSE response whose headers can go out with the first frame, without waking the handler's task.

Nothing is sent before then, so an error can still have its own status.
"""

import time
from email.utils import formatdate
from functools import lru_cache

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from infctl_daemon.gateway.cors import cors_headers

UNBUFFERED = {"cache-control": "no-store", "x-accel-buffering": "no"}  # nginx buffers a response unless told not to


def end_with_connection(request: web.Request, response: web.StreamResponse) -> None:
    """End the response by closing the connection for HTTP/1.0, which has no chunked encoding."""
    if request.version < (1, 1):
        response.force_close()


@lru_cache(1)
def _format_date(second: int) -> str:
    return formatdate(second, usegmt=True)


class SseResponse(web.StreamResponse):
    """Use `prepare`, `write` and `write_eof`. If it `is_chunked`, you may write `begin()` and chunks to `transport`."""

    def __init__(self, request: web.Request, headers: dict[str, str]) -> None:
        """Raises ValueError for an invalid header."""
        super().__init__()
        self.transport = request.transport
        self._writer = request.writer
        self.is_chunked = request.version >= (1, 1)  # a default nginx speaks HTTP/1.0
        self._keeps_connection = request.keep_alive and self.is_chunked
        headers = {**headers, "content-type": "text/event-stream", **UNBUFFERED, **cors_headers(request)}
        if not "".join(headers.values()).isprintable():
            raise ValueError(f"a header has control characters: {headers}")
        lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
        if not self._keeps_connection:
            lines.append("connection: close\r\n")
        if self.is_chunked:
            lines.append("transfer-encoding: chunked\r\n")
        date = _format_date(int(time.time()))
        self._head = f"HTTP/1.{self.is_chunked:d} 200 OK\r\n{''.join(lines)}date: {date}\r\n\r\n".encode()

    @property
    def keep_alive(self) -> bool:
        return self._keeps_connection

    def begin(self) -> bytes:
        """Return the header block, only once. The caller must write it first."""
        head = self._head
        self._head = b""
        if self.is_chunked:
            self._writer.enable_chunking()
        self._writer.output_size += len(head)
        return head

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter:
        """Send the headers unless they were sent. Raises ConnectionResetError."""
        if self._head:
            if self.transport is None or self.transport.is_closing():
                raise ConnectionResetError("the client disconnected")
            self.transport.write(self.begin())
        return self._writer

    def write_now(self, data: bytes) -> None:
        """Send the headers unless they were sent, and a little data, without waiting for the client to read."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(self.begin() + (b"%x\r\n%b\r\n" % (len(data), data) if self.is_chunked else data))

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Raises ConnectionError."""
        await self._writer.write(data)

    async def write_eof(self, data: bytes = b"") -> None:
        """Raises ConnectionError."""
        await self._writer.write_eof(data)
