"""The blocking client. It does the I/O; `session` makes the decisions."""

from __future__ import annotations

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
from infctl.sdk.transport import CANCEL_S, LIMITS, MOST_REFUSAL, be_patient, links, waits


class Stream(StreamBase):
    """The response to one request. Iterate over it once to get its chunks.

    As a context manager it cancels an unfinished request on exit; otherwise the gateway does after a grace period.
    """

    def __init__(self, client: Client, course: StreamSession) -> None:
        super().__init__(course)
        self._client = client
        self._chunks: Generator[Chunk] | None = None

    def __iter__(self) -> Iterator[Chunk]:
        """Iterate over the chunks. Raises GatewayError."""
        self._chunks = self._all()
        return self._chunks

    def _all(self) -> Generator[Chunk]:
        while not self._course.done:
            try:
                yield from self._connection()
            except GatewayError as error:
                time.sleep(self._course.again(error, time.monotonic(), random.random()))

    def _connection(self) -> Iterator[Chunk]:
        course = self._course
        client = self._client
        call = course.call(time.monotonic())
        asked = client.http.stream(call.method, call.url, headers=call.headers, content=call.body, timeout=waits(call))
        with links(), asked as answer:
            if answer.status_code != 200:
                raise refused(answer.status_code, answer.headers, _some(answer))
            course.answered(answer.headers)
            be_patient(answer, min(client.settings.silence, course.left(time.monotonic())))
            for data in answer.iter_raw():
                yield from course.feed(data)
                if course.done:
                    return
                course.left(time.monotonic())
        raise Unreachable("the stream was interrupted")

    def close(self) -> None:
        """Cancel the request if it is still running. Never raises: if that fails, the grace period ends it."""
        if self._chunks is not None:
            self._chunks.close()
        if self._course.running:
            with contextlib.suppress(GatewayError):
                self._client.cancel(self._course.stream)

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client(Calls[Stream], ToolExecutor[httpx.Client]):
    """A client for the gateways of one cluster; threads may share it. Keyword arguments are those of `Settings`."""

    def __init__(self, addresses: str | Sequence[str], **settings: Any) -> None:
        self.settings = settings_of(addresses, settings)
        self.http = httpx.Client(headers=self.settings.headers, verify=self.settings.tls, limits=LIMITS)

    def _stream(self, course: StreamSession) -> Stream:
        return Stream(self, course)

    def cancel(self, stream: str) -> None:
        """Cancel a request, whichever gateway owns it. Raises GatewayError."""
        for address in self.settings.addresses:
            try:
                with links():
                    answer = self.http.delete(stream_url(address, stream), timeout=CANCEL_S)
                if answer.status_code == 200:
                    return
                raise refused(answer.status_code, answer.headers, answer.content)
            except GatewayError as error:
                if not error.retryable or address == self.settings.addresses[-1]:
                    raise

    def close(self) -> None:
        self.http.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _some(answer: httpx.Response) -> bytes:
    """Read an error response's body, up to a size limit."""
    said = b""
    for data in answer.iter_raw():
        said += data
        if len(said) > MOST_REFUSAL:
            break
    return said
