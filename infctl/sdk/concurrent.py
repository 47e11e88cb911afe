"""The asyncio client. It does the I/O; `session` makes the decisions."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any

import httpx

from infctl.sdk.calls import Calls, StreamBase, settings_of
from infctl.sdk.errors import GatewayError, Unreachable, refused
from infctl.sdk.progress import Chunk
from infctl.sdk.session import StreamSession, stream_url
from infctl.sdk.tools import ToolExecutor
from infctl.sdk.transport import CANCEL_S, LIMITS, MOST_REFUSAL, be_patient, links, waits


class AsyncStream(StreamBase):
    """The response to one request. Iterate over it once to get its chunks.

    As a context manager it cancels an unfinished request on exit; otherwise the gateway does after a grace period.
    """

    def __init__(self, client: AsyncClient, course: StreamSession) -> None:
        super().__init__(course)
        self._client = client
        self._chunks: AsyncGenerator[Chunk] | None = None

    def __aiter__(self) -> AsyncIterator[Chunk]:
        """Iterate over the chunks. Raises GatewayError."""
        self._chunks = self._all()
        return self._chunks

    async def _all(self) -> AsyncGenerator[Chunk]:
        while not self._course.done:
            try:
                async with contextlib.aclosing(self._connection()) as chunks:
                    async for chunk in chunks:
                        yield chunk
            except GatewayError as error:
                await asyncio.sleep(self._course.again(error, time.monotonic(), random.random()))

    async def _connection(self) -> AsyncGenerator[Chunk]:
        course = self._course
        client = self._client
        call = course.call(time.monotonic())
        asked = client.http.stream(call.method, call.url, headers=call.headers, content=call.body, timeout=waits(call))
        with links():
            async with asked as answer:
                if answer.status_code != 200:
                    raise refused(answer.status_code, answer.headers, await _some(answer))
                course.answered(answer.headers)
                be_patient(answer, min(client.settings.silence, course.left(time.monotonic())))
                async for data in answer.aiter_raw():
                    for chunk in course.feed(data):
                        yield chunk
                    if course.done:
                        return
                    course.left(time.monotonic())
        raise Unreachable("the stream was interrupted")

    async def close(self) -> None:
        """Cancel the request if it is still running. Never raises: if that fails, the grace period ends it."""
        if self._chunks is not None:
            await self._chunks.aclose()
        if self._course.running:
            with contextlib.suppress(GatewayError):
                await self._client.cancel(self._course.stream)

    async def __aenter__(self) -> AsyncStream:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncClient(Calls[AsyncStream], ToolExecutor[httpx.AsyncClient]):
    """An asyncio client for one cluster; tasks of one loop may share it. Keyword arguments are those of `Settings`."""

    def __init__(self, addresses: str | Sequence[str], **settings: Any) -> None:
        self.settings = settings_of(addresses, settings)
        self.http = httpx.AsyncClient(headers=self.settings.headers, verify=self.settings.tls, limits=LIMITS)
        self._cancelled_calls = set()

    def _stream(self, course: StreamSession) -> AsyncStream:
        return AsyncStream(self, course)

    async def cancel(self, stream: str) -> None:
        """Cancel a request, whichever gateway owns it. Raises GatewayError."""
        for address in self.settings.addresses:
            try:
                with links():
                    answer = await self.http.delete(stream_url(address, stream), timeout=CANCEL_S)
                if answer.status_code == 200:
                    return
                raise refused(answer.status_code, answer.headers, answer.content)
            except GatewayError as error:
                if not error.retryable or address == self.settings.addresses[-1]:
                    raise

    async def close(self) -> None:
        """Close the connections, once the blocking tools whose callers were cancelled have returned."""
        if self._cancelled_calls:
            await asyncio.wait(self._cancelled_calls)
        await self.http.aclose()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _some(answer: httpx.Response) -> bytes:
    """Read an error response's body, up to a size limit."""
    said = b""
    async for data in answer.aiter_raw():
        said += data
        if len(said) > MOST_REFUSAL:
            break
    return said
