"""A TCP proxy whose connections can be cut, blackholed and restored."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from infctl.config.host_address import in_url
from tests.support.network.net import free_ports


class Proxy:
    """Forwards to `target` (host:port) until `cut()`, which refuses and resets, or `swallow()`, which says nothing."""

    def __init__(self, target: str, host: str = "127.0.0.1") -> None:
        self.target = target
        self.host = host
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._left: int | None = None
        self._bytes_per_connection: int | None = None
        self.port = 0
        self.connections = 0
        self.was_cut = asyncio.Event()
        self._passing = asyncio.Event()
        self._passing.set()

    @property
    def endpoint(self) -> str:
        return f"{in_url(self.host)}:{self.port}"

    async def heal(self) -> None:
        self._left = None
        self.was_cut.clear()
        if not self.port:
            (self.port,) = free_ports(1)  # one that nobody is given while the line is cut
        self._server = await asyncio.start_server(self._accept, self.host, self.port)

    def cut(self) -> None:
        if self._server:
            self._server.close()
        for writer in self._writers:
            writer.transport.abort()
        self.was_cut.set()

    def swallow(self) -> None:
        """Every packet is lost, both ways, and no connection hears of it: a firewall that drops."""
        self._passing.clear()

    def pass_on(self) -> None:
        self._passing.set()

    def cut_after(self, size: int) -> None:
        """Cut once so many more bytes have gone to the client."""
        self._left = size

    def fray(self, size: int | None) -> None:
        """From now on each connection breaks once it has brought so many bytes to the client."""
        self._bytes_per_connection = size

    async def close(self) -> None:
        self.cut()
        self.pass_on()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            host, _, port = self.target.rpartition(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
        except OSError:
            writer.transport.abort()
            return
        self.connections += 1
        self._writers |= {writer, far_writer}
        for source, sink, counted in ((reader, far_writer, False), (far_reader, writer, True)):
            task = asyncio.create_task(self._pump(source, sink, counted))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, counted: bool) -> None:
        sent = 0
        with contextlib.suppress(OSError):
            while data := await source.read(16384):
                sent += len(data)
                if counted and self._bytes_per_connection is not None and sent > self._bytes_per_connection:
                    sink.write(data[: self._bytes_per_connection - sent])
                    await sink.drain()
                    break
                if counted and self._left is not None:
                    self._left -= len(data)
                    if self._left <= 0:
                        self.cut()
                        return
                await self._passing.wait()
                sink.write(data)
                await sink.drain()
        sink.transport.abort()
        self._writers.discard(sink)


@asynccontextmanager
async def proxy_to(target: str) -> AsyncIterator[Proxy]:
    proxy = Proxy(target)
    await proxy.heal()
    try:
        yield proxy
    finally:
        await proxy.close()
