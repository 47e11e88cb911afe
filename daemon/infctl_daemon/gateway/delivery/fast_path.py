"""The fast path from an engine's socket to a client's, for a stream that is only receiving tokens (ADR 10).

A stream's state leaves the CPU cache between tokens, so a frame's cost depends on the memory it touches. The fast path
keeps what it needs from the stream and writer in one object, and updates them later (`sync`).

It decides nothing: it takes a frame whole or leaves it to the normal path, which would send the same bytes. Ids are
committed before the client gets them. Anything else that touches the stream, attempt or client closes it first.
"""

import asyncio
import os
from collections.abc import Sequence
from typing import Protocol

from infctl_daemon.gateway.streams.ports import FastPathStream
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.poller import FastPath


class FastPathWriter(Protocol):
    """All that a fast path may use of its client's writer."""

    fast_path: FastPath | None

    def frame(self, ids: Sequence[int], text: str, event_id: bytes) -> bytes: ...

    def passed(self, position: int, crc: int, *, has_output: bool) -> None: ...


class SocketFastPath:
    """Registered in `fast_paths` under the engine's socket descriptor, from construction until `close`.

    `choice` and `transport` must have no pending output, and `frames` no partial frame. `id_format` formats the end
    of a frame from its position and digest.
    """

    __slots__ = ("_choice", "_client_fd", "_crc", "_deltas", "_detokenizer", "_fast_paths", "_fd", "_frames",
                 "_id_format", "_last_token_at", "_stream", "_synced", "_tokens", "_transport", "_withheld",
                 "launch")  # fmt: skip

    def __init__(
        self,
        fast_paths: dict[int, FastPath],
        fd: int,
        frames: IncrementalReader,
        stream: FastPathStream,
        choice: FastPathWriter,
        transport: asyncio.Transport,
        id_format: bytes,
    ) -> None:
        self._fast_paths = fast_paths
        self._fd = fd
        self._frames = frames
        self._stream = stream
        self._choice = choice
        self._transport = transport
        has_tls = transport.get_extra_info("ssl_object") is not None
        self._client_fd: int | None = None if has_tls else transport.get_extra_info("socket").fileno()
        self._id_format = id_format
        self._tokens = stream.tokens
        self._deltas = stream.job.deltas
        self._detokenizer = stream.detok
        self._crc = stream.crc
        self._last_token_at = stream.last_token_at
        self._synced = len(stream.tokens)
        self._withheld = 0  # tokens since then for which nothing was sent
        self.launch = stream.placement.launch
        fast_paths[fd] = stream.fast_path = choice.fast_path = self

    def take(self, data: bytes, now: float) -> bytes | None:
        """Commit the tokens of whole HTTP chunks and return what to send, or None for the normal path."""
        if self._transport.is_closing():  # the descriptor may belong to another client by now
            return None
        if (steady := self._frames.read_steady(data)) is None:
            return None
        ids, deltas = steady
        self._tokens += ids
        self._deltas += deltas
        self._crc = crc_of(ids, self._crc)
        self._last_token_at = now
        event_id = self._id_format % (len(self._tokens), self._crc)
        frame = self._choice.frame(ids, self._detokenizer.feed(ids), event_id)
        if not frame:
            self._withheld += len(ids)
            return frame
        return b"%x\r\n%b\r\n" % (len(frame), frame)

    def send(self, data: bytes) -> None:
        """Close if the socket does not take it all. The transport then buffers the rest, or reports the error."""
        transport = self._transport
        if self._client_fd is not None:
            try:
                data = data[os.write(self._client_fd, data) :]
            except OSError:
                self.close()
        if data and not transport.is_closing():
            transport.write(data)
            if self._client_fd is not None or transport.get_write_buffer_size():
                self.close()

    def sync(self) -> None:
        """Bring the stream and writer up to date."""
        count = len(self._tokens)
        if new_tokens := count - self._synced:
            self._synced = count
            self._stream.count_fast_path_tokens(new_tokens, self._crc, self._last_token_at)
            self._choice.passed(count, self._crc, has_output=new_tokens > self._withheld)
            self._withheld = 0

    def close(self) -> None:
        """Close and sync. Idempotent."""
        if self._stream.fast_path is self:
            self._stream.fast_path = self._choice.fast_path = None
            del self._fast_paths[self._fd]
            self.sync()

    def on_error(self, error: Exception) -> None:
        """Fail the stream after a bug in `take`."""
        self.close()
        self._stream.on_internal_error(error)
