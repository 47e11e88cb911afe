"""A TCP relay with which drills simulate network partitions without root.

Usage: `python -m infctl.client.local.relay FOLDER`, with the links that `wires` wrote to FOLDER.

Invariant: a cut only withholds data. Connections stay open and new ones are accepted; afterwards traffic resumes where
it stopped, as after packet loss.
"""

import asyncio
import contextlib
import json
import sys
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any

from infctl.adapters.peer_user import is_from_owner
from infctl.client.local.wires import CONTROL, Line, read_lines
from infctl.domain.drill.plan import DOWN, UP


class End(asyncio.Protocol):
    """One side of a relayed connection. The data it reads travels in direction `way`."""

    def __init__(self, pair: Pair, way: str) -> None:
        self._pair = pair
        self.way = way
        self.transport: asyncio.Transport | None = None
        self.full = False  # its write buffer is full
        self.gone = False
        self.reset = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        if self.way == UP and not is_from_owner(transport):
            transport.abort()
        self._pair.apply_state()

    def data_received(self, data: bytes) -> None:
        other = self._pair.other(self)
        if other.transport is not None and not other.gone:
            other.transport.write(data)

    def pause_writing(self) -> None:
        self.full = True
        self._pair.apply_state()

    def resume_writing(self) -> None:
        self.full = False
        self._pair.apply_state()

    def connection_lost(self, error: Exception | None) -> None:
        self.gone = True
        self.reset = error is not None
        self._pair.apply_state()


class Pair:
    """An accepted connection and its upstream connection, which is opened once the link is not cut."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self.ends = (End(self, UP), End(self, DOWN))
        self._connecting: asyncio.Task[None] | None = None

    @property
    def caller(self) -> End:
        return self.ends[0]

    def other(self, end: End) -> End:
        return self.ends[1] if end is self.ends[0] else self.ends[0]

    def apply_state(self) -> None:
        """Forward or withhold data and closes, according to the current state."""
        blocked = self._wire.blocked
        caller, upstream = self.ends
        if upstream.transport is None:
            if caller.gone:
                self._wire.pairs.discard(self)
            elif not blocked and self._connecting is None:
                self._connecting = asyncio.get_running_loop().create_task(self._connect_upstream())
        for end in self.ends:
            other = self.other(end)
            if end.transport is None:
                continue
            if end.gone:
                if end.way not in blocked and other.transport is not None and not other.gone:
                    (other.transport.abort if end.reset else other.transport.close)()
            elif end.way in blocked or other.transport is None or other.gone or other.full:
                end.transport.pause_reading()
            else:
                end.transport.resume_reading()
        if caller.gone and upstream.gone:
            self._wire.pairs.discard(self)

    async def _connect_upstream(self) -> None:
        loop = asyncio.get_running_loop()
        address, port = self._wire.line.to
        try:
            if port:
                await loop.create_connection(lambda: self.ends[1], address, port)
            else:
                await loop.create_unix_connection(lambda: self.ends[1], address)
        except OSError:  # nothing is listening: reset the caller
            if self.caller.transport is not None:
                self.caller.transport.abort()
            return
        if self.caller.gone and self.ends[1].transport is not None:
            self.ends[1].transport.close()


class Wire:
    """One listener. `blocked` holds the blocked directions."""

    def __init__(self, line: Line) -> None:
        self.line = line
        self.blocked: frozenset[str] = frozenset()
        self.pairs: set[Pair] = set()

    async def listen(self) -> asyncio.Server:
        return await asyncio.get_running_loop().create_server(self._accept, *self.line.listen)

    def _accept(self) -> End:
        pair = Pair(self)
        self.pairs.add(pair)
        return pair.caller

    def cut(self, ways: Collection[str]) -> int:
        """Block exactly these directions; return the number of connections on the link."""
        self.blocked = frozenset(ways)
        for pair in tuple(self.pairs):
            pair.apply_state()
        return len(self.pairs)


async def _handle_control(wires: dict[str, Wire], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Handle one control request."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        request: dict[str, Any] = json.loads(await reader.readline())
        count = sum(wires[name].cut(request["ways"]) for name in request["lines"])
        writer.write(json.dumps({"connections": count}).encode() + b"\n")
        await writer.drain()
    writer.close()


async def serve(folder: Path) -> None:
    """Serve until the process is terminated."""
    wires = {line.name: Wire(line) for line in read_lines(folder)}
    servers = [await wire.listen() for wire in wires.values()]
    (folder / CONTROL).unlink(missing_ok=True)
    servers.append(await asyncio.start_unix_server(partial(_handle_control, wires), folder / CONTROL))
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1])))
