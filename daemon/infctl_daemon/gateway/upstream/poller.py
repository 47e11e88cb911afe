"""Batched polling of engine sockets: read all that are ready, process their frames, then write to clients.

Running each stage for a whole batch keeps its code in the CPU caches, which saves about 20 % per frame (ADR 13). A
batch never waits, each stream's frames stay in order, and the transport reports how a connection ended. With TLS,
the transport also reads and writes, and what it has decrypted in one turn of the event loop is a batch.
"""

import asyncio
import os
import select
import socket
import time
from collections.abc import Sequence
from typing import Final, Protocol

import structlog

from infctl_daemon.gateway.upstream.last_seen import LastSeen

MIN_BATCH: Final = 32  # sockets per batch, so that other work runs in between
BATCH_DIVISOR: Final = 8  # or this fraction of all sockets, up to `MAX_BATCH`: a batch costs as much as 2 or 3 frames
MAX_BATCH: Final = 128  # a few milliseconds of work
CATCH_UP_SECONDS: Final = 0.1  # seconds of delay, from which a batch has every ready socket
READ_SIZE: Final = 64 * 1024  # hundreds of frames, so one read catches up
CACHE_BYTES: Final = 128 * 1024  # bytes to handle before reading more, while they are still in the CPU cache
VECTORED_WRITE_BYTES: Final = 8 * 1024  # bytes; below this, one copy is cheaper than a vectored write
READABLE: Final[int] = select.EPOLLIN
read: Final = os.read
log = structlog.get_logger()

Pieces = Sequence[bytes | memoryview]


class FastPath(Protocol):
    """Turns an engine's frames directly into bytes for one client (ADR 10)."""

    launch: str

    def take(self, data: bytes, now: float) -> bytes | None:
        """Commit the tokens of whole HTTP chunks and return what to send, or None if they need the full parser."""

    def send(self, data: bytes) -> None:
        """Write to the client, in the loop iteration that produced the data."""

    def sync(self) -> None:
        """Bring the stream and its writer up to date."""

    def close(self) -> None: ...

    def on_error(self, error: Exception) -> None: ...


class FrameSource(Protocol):
    """A connection to an engine whose socket the poller reads."""

    def parse(self, data: bytes) -> None: ...

    def drained(self, fast_paths: dict[int, FastPath]) -> None: ...

    def abort(self) -> None: ...


class Flushable(Protocol):
    """A response with bytes waiting for its client."""

    def flush(self) -> None: ...

    def on_error(self, error: Exception) -> None: ...


def _write(transport: asyncio.Transport, pieces: Pieces, size: int) -> None:
    """Write the pieces, joining them if that is cheaper than a vectored write."""
    if size < VECTORED_WRITE_BYTES:
        transport.write(b"".join(pieces))
    else:
        transport.writelines(pieces)


class Poller:
    """Reads the engine sockets of one event loop in batches."""

    def __init__(self, last_seen: LastSeen | None = None) -> None:
        self._last_seen = last_seen or LastSeen(time.monotonic)
        self._fast_paths: dict[int, FastPath] = {}
        self._epoll: select.epoll | None = None
        self._sockets: dict[int, tuple[FrameSource, asyncio.Transport]] = {}
        self._polled: set[int] = set()  # the sockets without TLS
        self._decrypted: dict[int, bytes] = {}
        self._responses: list[Flushable] = []
        self._writes: list[tuple[asyncio.Transport, Pieces, int]] | None = None

    def register(self, transport: asyncio.Transport, source: FrameSource) -> int:
        """Handle a connection's frames in batches. Pass the returned descriptor to `unregister` when it ends."""
        sock = transport.get_extra_info("socket")
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)  # or each read would send an ACK
        fd: int = sock.fileno()
        self._sockets[fd] = source, transport
        if transport.get_extra_info("ssl_object"):
            return fd
        if self._epoll is None:
            self._epoll = select.epoll()
            loop = asyncio.get_running_loop()
            loop.add_reader(self._epoll.fileno(), loop.call_soon, self._poll)  # after other ready callbacks
        transport.pause_reading()
        self._polled.add(fd)
        self._epoll.register(fd, select.EPOLLIN)
        return fd

    def add(self, fd: int, data: bytes) -> bool:
        """Add what a transport has decrypted to the next batch. Return False if the socket is not registered."""
        if fd not in self._sockets:
            return False
        if not self._decrypted:
            asyncio.get_running_loop().call_soon(self.handle_decrypted)
        self._decrypted[fd] = self._decrypted.get(fd, b"") + data
        return True

    def handle_decrypted(self) -> None:
        if pieces := list(self._decrypted.items()):
            self._decrypted.clear()
            self._handle(pieces)

    def drained(self, source: FrameSource) -> None:
        """Let a source that was read outside a batch open a fast path."""
        source.drained(self._fast_paths)

    def unregister(self, fd: int) -> None:
        """Stop reading the socket. Idempotent."""
        if (fast_path := self._fast_paths.get(fd)) is not None:
            fast_path.close()
        self._sockets.pop(fd, None)
        if fd in self._polled:
            self._polled.remove(fd)
            assert self._epoll is not None
            self._epoll.unregister(fd)

    def flush_soon(self, response: Flushable) -> None:
        """Flush the response after the current batch of reads, or immediately if no batch is running."""
        if self._writes is None:
            response.flush()
        else:
            self._responses.append(response)

    def write(self, transport: asyncio.Transport, pieces: Pieces, size: int) -> None:
        """Write `size` bytes at the end of the batch, or immediately outside one. Closed transports are skipped."""
        if self._writes is not None:
            self._writes.append((transport, pieces, size))
        elif not transport.is_closing():
            _write(transport, pieces, size)

    def _poll(self) -> None:
        assert self._epoll is not None
        batch_size = min(MAX_BATCH, max(MIN_BATCH, len(self._sockets) // BATCH_DIVISOR))
        if self._last_seen.delay > CATCH_UP_SECONDS:  # or new requests would starve the running streams
            batch_size = max(batch_size, len(self._sockets))
        ready = self._epoll.poll(0, batch_size)
        pieces: list[tuple[int, bytes]] = []
        size = 0
        for fd, events in ready:
            if size > CACHE_BYTES:
                self._handle(pieces)
                pieces = []
                size = 0
            if events == READABLE:
                try:
                    if data := read(fd, READ_SIZE):
                        pieces.append((fd, data))
                        size += len(data)
                        continue
                except BlockingIOError, InterruptedError:
                    continue
            _, transport = self._sockets[fd]
            self.unregister(fd)  # EOF or error: the transport reads the rest and reports it
            transport.resume_reading()
        self._handle(pieces)

    def _handle(self, pieces: list[tuple[int, bytes]]) -> None:
        if rest := self._run_fast_paths(pieces):
            self._run_parsers([self._sockets[fd][0] for fd, _ in rest], [data for _, data in rest])

    def _run_fast_paths(self, pieces: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Send what the fast paths accept, and return the remaining data."""
        now = self._last_seen.awake()  # first, because a process pause closes all fast paths
        fast_paths = self._fast_paths
        last_frame_at = self._last_seen.frame_at
        chunks: list[tuple[FastPath, bytes]] = []
        rest: list[tuple[int, bytes]] = []
        for fd, data in pieces:
            if (fast_path := fast_paths.get(fd)) is not None:
                try:
                    chunk = fast_path.take(data, now)
                except Exception as error:
                    fast_path.on_error(error)
                    continue
                if chunk is not None:
                    last_frame_at[fast_path.launch] = now
                    chunks.append((fast_path, chunk))
                    continue
                fast_path.close()
            rest.append((fd, data))
        for fast_path, chunk in chunks:
            fast_path.send(chunk)
        return rest

    def _run_parsers(self, sources: list[FrameSource], pieces: list[bytes]) -> None:
        writes = self._writes = []
        try:
            self._read_frames(sources, pieces)
            for response in self._responses:
                try:
                    response.flush()
                except Exception as error:
                    response.on_error(error)
        finally:
            self._writes = None
            self._responses.clear()
        for transport, output, size in writes:
            if not transport.is_closing():
                _write(transport, output, size)
        for source in sources:
            source.drained(self._fast_paths)

    def _read_frames(self, sources: list[FrameSource], pieces: list[bytes]) -> None:
        for source, data in zip(sources, pieces, strict=True):
            try:
                source.parse(data)
            except Exception as error:  # must not affect the other connections
                log.error("attempt.failed", exc_info=error)
                source.abort()
