"""Writes an engine's response to a relayed request. Nothing is sent before its first byte, so it can be retried."""

import asyncio
import contextlib

import msgspec
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.sse_response import UNBUFFERED, end_with_connection
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.sse import data
from infctl_daemon.gateway.request.relayed import RelayedResponse
from infctl_daemon.gateway.scheduler.prepare import recovery_header
from infctl_daemon.gateway.streams.ports import Subscriber
from infctl_daemon.gateway.streams.stream import Stream


class RelayWriter(Subscriber):
    """Its waits end with the stream, which has a deadline."""

    def __init__(self, stream: Stream) -> None:
        self.position = 0
        self._stream = stream
        self._changed = asyncio.Event()
        self._has_ended = False
        self._error: ClientError | None = None

    def on_bytes(self) -> None:
        self._changed.set()

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self._has_ended = True
        self._changed.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        self._error = ClientError(error, message, code=code)
        self.finish("", None, "")

    def disconnect(self) -> None:
        self.fail(ErrorType.UNAVAILABLE, "this gateway no longer owns the request; send it again")

    async def respond(self, request: web.Request, headers: dict[str, str]) -> web.StreamResponse:
        """The stream must already count this reader. Raises ClientError before the response has begun."""
        stream = self._stream
        try:
            stream.subscribe(self)
            if stream.job.response is None:
                await self._changed.wait()
            if (answer := stream.job.response) is None:
                assert self._error is not None
                self._error.headers = headers
                self._error.was_admitted = True
                raise self._error
            headers = {**headers, "content-type": answer.content_type or "application/octet-stream"}
            if not answer.is_streamed:
                return web.Response(body=answer.body, status=answer.status, headers=headers)
            headers["x-infctl-recovery"] = recovery_header([(stream.contract, stream.contract_reason)])
            response = web.StreamResponse(headers=headers | UNBUFFERED)
            end_with_connection(request, response)
            with contextlib.suppress(ConnectionError):
                await response.prepare(request)
                await self._follow(request, response, answer)
            return response
        finally:
            stream.unsubscribe(self)

    async def _follow(self, request: web.Request, response: web.StreamResponse, answer: RelayedResponse) -> None:
        sent = 0
        while sent < len(answer.body) or not self._has_ended:
            if chunk := answer.body[sent:]:
                sent += len(chunk)
                self.position = len(self._stream.tokens)
                await response.write(chunk)
            else:
                self._changed.clear()
                await self._changed.wait()
        if self._error is None:
            await response.write_eof()
        elif answer.content_type.startswith("text/event-stream"):
            await response.write_eof(data(self._error.body))
        elif answer.content_type.startswith("application/x-ndjson"):  # Ollama's clients expect a string
            line = msgspec.json.encode({"error": f"{self._error.error}: {self._error.message}"})
            await response.write_eof(line + b"\n")
        elif request.transport is not None:
            request.transport.abort()  # a cut answer must not look complete
