"""Stands in for ZeroMQ between an engine and its daemon. Like a PUB socket, it drops what nobody subscribes to."""

import asyncio
import contextlib
from collections.abc import Callable

from tests.simulation.system import kernel

_subscribers: dict[str, Callable[[list[bytes]], object]] = {}  # by endpoint


class Socket(contextlib.AbstractContextManager):
    def connect(self, endpoint: str) -> None:
        self._endpoint = endpoint

    def subscribe(self, _topic: bytes) -> None:
        self._messages: asyncio.Queue[list[bytes]] = asyncio.Queue()

    def bind(self, endpoint: str) -> None:
        loop = asyncio.get_running_loop()
        _subscribers[endpoint] = lambda parts: loop.call_soon_threadsafe(self._messages.put_nowait, parts)
        kernel.current.process.resources[self] = lambda: _subscribers.pop(endpoint, None)

    def send_multipart(self, parts: list[bytes]) -> None:
        if deliver := _subscribers.get(self._endpoint):
            deliver(parts)

    async def recv_multipart(self) -> list[bytes]:
        return await self._messages.get()

    def __exit__(self, *_) -> None:
        kernel.current.process.resources.pop(self)()


class Context(contextlib.AbstractContextManager):
    @classmethod
    def instance(cls) -> Context:
        return cls()

    def socket(self, _kind: int) -> Socket:
        return Socket()

    def __exit__(self, *_) -> None:
        pass
