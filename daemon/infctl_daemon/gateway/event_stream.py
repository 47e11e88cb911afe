"""A streamed response whose head goes out with the first words, from wherever they come: no task has to wake for it.

Made while the worker computes them. Until then nothing is said, and the client can still get an error's own status. For
HTTP/1.1 only, as what follows comes in chunks.
"""

from __future__ import annotations

import time
from email.utils import formatdate
from functools import lru_cache

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter


@lru_cache(1)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)


class EventStream(web.StreamResponse):
    """`transport` takes the head from `begin`, then chunks; `write` and `write_eof` do so themselves."""

    def __init__(self, request: web.Request, headers: dict[str, str]) -> None:
        """Raises ValueError for a header that is none."""
        super().__init__()
        self.transport = request.transport
        self._writer = request.writer
        self._stays = request.keep_alive
        if not "".join(headers.values()).isprintable():
            raise ValueError(f"a header has control characters: {headers}")
        lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
        if not self._stays:
            lines.append("connection: close\r\n")
        self._head = (
            f"HTTP/1.1 200 OK\r\n{''.join(lines)}date: {_date(int(time.time()))}\r\ntransfer-encoding: chunked\r\n\r\n"
        ).encode()

    @property
    def keep_alive(self) -> bool:
        return self._stays

    def begin(self) -> bytes:
        """The head, once: what is written next follows it."""
        head, self._head = self._head, b""
        self._writer.enable_chunking()
        self._writer.output_size += len(head)
        return head

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter:
        """Send the head unless it is out. Raises ConnectionResetError."""
        if self._head:
            if self.transport is None or self.transport.is_closing():
                raise ConnectionResetError("the client has gone")
            self.transport.write(self.begin())
        return self._writer

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Raises ConnectionError."""
        await self._writer.write(data)

    async def write_eof(self, data: bytes = b"") -> None:
        """Raises ConnectionError."""
        await self._writer.write_eof(data)
