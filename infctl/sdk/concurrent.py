"""The asyncio client. It does the I/O; `session` makes the decisions."""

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
from infctl.sdk.transport import CANCEL_S, LIMITS, MAX_ERROR_BYTES, set_read_timeout, timeout_of, translate_errors


class AsyncStream(StreamBase):
    """The response to one request. Iterate over it once to get its chunks.

    As a context manager it cancels an unfinished request on exit; otherwise the gateway does after a grace period.
    """

    def __init__(self, client: AsyncClient, session: StreamSession) -> None:
        super().__init__(session)
        self._client = client
        self._chunks: AsyncGenerator[Chunk] | None = None

    def __aiter__(self) -> AsyncIterator[Chunk]:
        """Iterate over the chunks. Raises GatewayError."""
        self._chunks = self._read_chunks()
        return self._chunks

    async def _read_chunks(self) -> AsyncGenerator[Chunk]:
        while not self._session.done:
            try:
                async with contextlib.aclosing(self._read_connection()) as chunks:
                    async for chunk in chunks:
                        yield chunk
            except GatewayError as error:
                await asyncio.sleep(self._session.again(error, time.monotonic(), random.random()))

    async def _read_connection(self) -> AsyncGenerator[Chunk]:
        session = self._session
        client = self._client
        call = session.call(time.monotonic())
        request = client.http.stream(
            call.method, call.url, headers=call.headers, content=call.body, timeout=timeout_of(call)
        )
        with translate_errors():
            async with request as response:
                if response.status_code != 200:
                    raise refused(response.status_code, response.headers, await _read_error_body(response))
                session.answered(response.headers)
                set_read_timeout(response, min(client.settings.silence, session.left(time.monotonic())))
                async for data in response.aiter_raw():
                    for chunk in session.feed(data):
                        yield chunk
                    if session.done:
                        return
                    session.left(time.monotonic())
        raise Unreachable("the stream was interrupted")

    async def close(self) -> None:
        """Cancel the request if it is still running. Never raises: if that fails, the grace period ends it."""
        if self._chunks is not None:
            await self._chunks.aclose()
        if self._session.running:
            with contextlib.suppress(GatewayError):
                await self._client.cancel(self._session.stream)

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

    def _stream(self, session: StreamSession) -> AsyncStream:
        return AsyncStream(self, session)

    async def cancel(self, stream: str) -> None:
        """Cancel a request, whichever gateway owns it. Raises GatewayError."""
        for address in self.settings.addresses:
            try:
                with translate_errors():
                    response = await self.http.delete(stream_url(address, stream), timeout=CANCEL_S)
                if response.status_code == 200:
                    return
                raise refused(response.status_code, response.headers, response.content)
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


async def _read_error_body(response: httpx.Response) -> bytes:
    """Read an error response's body, up to a size limit."""
    body = b""
    async for data in response.aiter_raw():
        body += data
        if len(body) > MAX_ERROR_BYTES:
            break
    return body
