"""The blocking client. It does the I/O; `session` makes the decisions."""

import contextlib
import random
import time
from collections.abc import Generator, Iterator, Sequence
from typing import Any

import httpx

from infctl.sdk.calls import Calls, StreamBase, settings_of
from infctl.sdk.errors import GatewayError, Unreachable, refused
from infctl.sdk.progress import Chunk
from infctl.sdk.session import StreamSession, stream_url
from infctl.sdk.tools import ToolExecutor
from infctl.sdk.transport import CANCEL_S, LIMITS, MAX_ERROR_BYTES, set_read_timeout, timeout_of, translate_errors


class Stream(StreamBase):
    """The response to one request. Iterate over it once to get its chunks.

    As a context manager it cancels an unfinished request on exit; otherwise the gateway does after a grace period.
    """

    def __init__(self, client: Client, session: StreamSession) -> None:
        super().__init__(session)
        self._client = client
        self._chunks: Generator[Chunk] | None = None

    def __iter__(self) -> Iterator[Chunk]:
        """Iterate over the chunks. Raises GatewayError."""
        self._chunks = self._read_chunks()
        return self._chunks

    def _read_chunks(self) -> Generator[Chunk]:
        while not self._session.done:
            try:
                yield from self._read_connection()
            except GatewayError as error:
                time.sleep(self._session.again(error, time.monotonic(), random.random()))

    def _read_connection(self) -> Iterator[Chunk]:
        session = self._session
        client = self._client
        call = session.call(time.monotonic())
        request = client.http.stream(
            call.method, call.url, headers=call.headers, content=call.body, timeout=timeout_of(call)
        )
        with translate_errors(), request as response:
            if response.status_code != 200:
                raise refused(response.status_code, response.headers, _read_error_body(response))
            session.answered(response.headers)
            set_read_timeout(response, min(client.settings.silence, session.left(time.monotonic())))
            for data in response.iter_raw():
                yield from session.feed(data)
                if session.done:
                    return
                session.left(time.monotonic())
        raise Unreachable("the stream was interrupted")

    def close(self) -> None:
        """Cancel the request if it is still running. Never raises: if that fails, the grace period ends it."""
        if self._chunks is not None:
            self._chunks.close()
        if self._session.running:
            with contextlib.suppress(GatewayError):
                self._client.cancel(self._session.stream)

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client(Calls[Stream], ToolExecutor[httpx.Client]):
    """A client for the gateways of one cluster; threads may share it. Keyword arguments are those of `Settings`."""

    def __init__(self, addresses: str | Sequence[str], **settings: Any) -> None:
        self.settings = settings_of(addresses, settings)
        self.http = httpx.Client(headers=self.settings.headers, verify=self.settings.tls, limits=LIMITS)

    def _stream(self, session: StreamSession) -> Stream:
        return Stream(self, session)

    def cancel(self, stream: str) -> None:
        """Cancel a request, whichever gateway owns it. Raises GatewayError."""
        for address in self.settings.addresses:
            try:
                with translate_errors():
                    response = self.http.delete(stream_url(address, stream), timeout=CANCEL_S)
                if response.status_code == 200:
                    return
                raise refused(response.status_code, response.headers, response.content)
            except GatewayError as error:
                if not error.retryable or address == self.settings.addresses[-1]:
                    raise

    def close(self) -> None:
        self.http.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _read_error_body(response: httpx.Response) -> bytes:
    """Read an error response's body, up to a size limit."""
    body = b""
    for data in response.iter_raw():
        body += data
        if len(body) > MAX_ERROR_BYTES:
            break
    return body
