"""Stands in for gRPC, whose threads keep real time, so that the product's own etcd client runs.

A frame is a call's number, a method or status, and a protobuf message.
"""

import asyncio
import itertools
from functools import partial

import grpc
import grpc.aio

from infctl_daemon.engine.sim.ipc import Messages, dump

CANCEL = "Cancel"
CONNECT_SECONDS = 1.0  # as in our channel's options


def _make_error(status: str, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(grpc.StatusCode[status], grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class Call:
    def __init__(self, channel: Channel, path: str, parse, timeout: float | None) -> None:
        self._channel = channel
        self._method = path.rpartition("/")[2]
        self._parse = parse
        self._number = next(channel.numbers)
        self._responses: asyncio.Queue[tuple[str, bytes | str]] = asyncio.Queue()
        self._pending = []  # its timer and its sender
        channel.calls[self._number] = self
        if timeout is not None:
            loop = asyncio.get_running_loop()
            self._pending.append(loop.call_later(timeout, self.receive, "DEADLINE_EXCEEDED", "Deadline Exceeded"))

    def send(self, request) -> None:
        self._channel.send((self._number, self._method, request.SerializeToString()))

    def send_all(self, requests) -> None:
        async def run() -> None:
            async for request in requests:
                self.send(request)

        self._pending.append(asyncio.create_task(run()))

    def receive(self, status: str, payload: bytes | str) -> None:
        self._responses.put_nowait((status, payload))

    async def read(self):
        status, payload = await self._responses.get()
        if status == CANCEL:
            raise asyncio.CancelledError
        if status != "OK":
            raise _make_error(status, payload)
        return self._parse(payload)

    def cancel(self) -> None:
        for pending in self._pending:
            pending.cancel()
        if self._channel.calls.pop(self._number, None) and self._method == "Watch":
            self._channel.send((self._number, CANCEL, b""))
        self.receive(CANCEL, "")


class Channel:
    def __init__(self, target: str, options=()) -> None:
        self._target = target
        self._transport: asyncio.Transport | None = None
        self._connection: asyncio.Task | None = None
        self._unsent: list[tuple] = []
        self.numbers = itertools.count()
        self.calls: dict[int, Call] = {}

    def send(self, frame: tuple) -> None:
        if self._transport is None:
            self._unsent.append(frame)
            self._connection = self._connection or asyncio.create_task(self._connect())
        elif not self._transport.is_closing():
            self._transport.write(dump([frame]))

    async def _connect(self) -> None:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        protocol = partial(Messages, self._receive, ended)
        host, _, port = self._target.partition(":")
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                if host == "unix":
                    self._transport, _ = await loop.create_unix_connection(protocol, port.removeprefix("//"))
                else:
                    self._transport, _ = await loop.create_connection(protocol, host, int(port))
        except OSError:
            details = "failed to connect to all addresses"
        else:
            self._transport.write(dump([frame for frame in self._unsent if frame[0] in self.calls]))
            await ended
            details = "Socket closed"
        self._transport = self._connection = None
        self._unsent.clear()
        while self.calls:
            self.calls.pop(next(iter(self.calls))).receive("UNAVAILABLE", details)

    def _receive(self, frames: list[tuple]) -> None:
        for number, status, payload in frames:
            if call := self.calls.get(number):
                call.receive(status, payload)

    def unary_unary(self, path, request_serializer, response_deserializer):
        async def invoke(request, timeout, metadata):
            call = Call(self, path, response_deserializer, timeout)
            try:
                call.send(request)
                return await call.read()
            finally:
                call.cancel()

        return invoke

    def stream_stream(self, path, request_serializer, response_deserializer):
        def invoke(requests, timeout, metadata):
            call = Call(self, path, response_deserializer, timeout)
            call.send_all(requests)
            return call

        return invoke

    async def close(self, grace=None) -> None:
        for call in list(self.calls.values()):
            call.cancel()
        if self._connection:
            self._connection.cancel()
        if self._transport:
            self._transport.close()
