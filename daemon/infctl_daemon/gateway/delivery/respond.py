"""Serves one response: a request's streams from the client's position until they end or the client disconnects.

A response only subscribes; the stream decides what follows a disconnect. A request may have several responses at once,
all in its own API's format.
"""

import asyncio
import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import msgspec
import structlog
from aiohttp import web
from msgspec.structs import replace

from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import TERMINAL
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.disconnect_queue import DisconnectQueue
from infctl_daemon.gateway.delivery.early_response import EARLY_RESPONSE, opening_of
from infctl_daemon.gateway.delivery.event_id import EventId, fits, read_event_id
from infctl_daemon.gateway.delivery.relay_writer import RelayWriter
from infctl_daemon.gateway.delivery.response_snapshot import snapshot
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.delivery.sse_response import SseResponse
from infctl_daemon.gateway.errors import ClientError, invalid, json_response
from infctl_daemon.gateway.metrics import RETURNS
from infctl_daemon.gateway.protocols.responses.response import ResponsesEncoder
from infctl_daemon.gateway.request.options import wants_ids
from infctl_daemon.gateway.streams.ports import Subscriber
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.tracer import Tracer
from infctl_daemon.gateway.tools.rewind_guard import RewindGuard
from infctl_daemon.gateway.upstream.poller import Poller

CATCH_UP_SECONDS = 10.0  # for a replay to reach the client's position; shorter than a keep-alive
log = structlog.get_logger()
# seconds to delay our status line, because a full engine responds with 200 and only then rejects the request
HEAD_WAIT = 0.5


@dataclass(eq=False)
class Responder:
    """`keep_alive` is the number of seconds of silence after which a streaming client gets a keep-alive.

    Without `always_ids`, only clients that ask get event ids and comments.
    """

    context: GatewayContext
    requests: RequestRegistry
    poller: Poller
    tracer: Tracer | None
    keep_alive: float
    always_ids: bool = True
    guard: RewindGuard | None = None
    disconnects: DisconnectQueue = field(default_factory=DisconnectQueue)

    def sends_ids(self, request: web.Request) -> bool:
        """Return whether the response to `request` has event ids and comments. Raises ClientError."""
        return wants_ids(request.headers, default=True) if self.always_ids else asks_for_ids(request)

    async def respond(
        self,
        request: web.Request,
        client_request: ClientRequest,
        *,
        stream: bool,
        positions: Sequence[int] | None = None,
        after: int | None = None,
    ) -> web.StreamResponse:
        """Write the response, from `positions` or `after` a sequence number for a reconnect.

        Each stream must already count this reader. Raises ClientError before the response has begun.
        """
        first = client_request.streams[0]
        if first.job.relayed_route or (first.job.sampling.task and not stream):
            return await RelayWriter(first).respond(request, client_request.headers)
        encoder = client_request.encoder()
        background = client_request.batch.background
        if after is not None:
            cast("ResponsesEncoder", encoder).start_after(after)
        if (early := request.get(EARLY_RESPONSE)) is not None:
            early.stop()
            if early.has_events:
                encoder.skip_start()
        writer = ResponseWriter(
            encoder,
            replace(client_request.batch, stream=stream),
            self.keep_alive,
            self.poller,
            ids=self.sends_ids(request),
            asks_for_ids=stream and asks_for_ids(request),
        )
        choices = [writer.join(source.id, source.job) for source in client_request.streams]
        for source, choice, position in zip(client_request.streams, choices, positions or (), strict=False):
            choice.seek(source.tokens[:position])
        headers = client_request.headers
        if positions is not None:
            headers = {**headers, "x-infctl-position": ".".join(map(str, positions))}
        if background and stream:
            choices[0].tokens((), "", 0, 0, "")  # the first event has the id, so it must not wait for a token
        if stream and not client_request.batch.stream:
            for source in client_request.streams:
                source.feed(ev.OutputSeen())
        client_request.responses.append(writer)
        try:
            for source, choice, position in zip(
                client_request.streams, choices, positions or [0] * len(choices), strict=True
            ):
                source.subscribe(choice, position)
            if stream:
                return await self._stream_response(request, client_request, writer, headers)
            if background and writer.error is None:
                return json_response(await snapshot(client_request), headers=headers)
            await writer.done.wait()
            if writer.error is not None:
                raise ClientError(*writer.error, code=writer.code)
            return web.Response(
                body=msgspec.json.encode(writer.body()), headers=headers, content_type="application/json"
            )
        except ClientError as error:
            error.headers = headers
            error.was_admitted = True
            if early is not None:
                early.start()  # the request may be tried again
            raise
        finally:
            # a disconnect arrives here as a cancellation
            client_request.responses.remove(writer)
            writer.release()
            self.disconnects.take(partial(_unsubscribe, client_request.streams, writer))

    async def reconnect(
        self, request: web.Request, target_id: str, principal: Principal, options: ResumeOptions
    ) -> web.StreamResponse:
        """Reconnect a client to a request on this gateway. Raises ClientError."""
        client_request = self.requests.find(target_id)
        if client_request is None or not principal.may_access(client_request.principal.name):
            raise ClientError(ErrorType.INVALID_REQUEST, "no such stream here", code="not_found", status=404)
        _check_not_begun_as_another(request, client_request)
        if options.stream and client_request.batch.keep != client_request.batch.per_prompt:
            raise invalid("best_of cannot be streamed: use ?stream=false", "stream")
        if options.after is not None and not client_request.batch.numbered:
            raise invalid("only a response created with background: true and stream: true can be resumed", "stream")
        if options.after is not None and not _is_event_certain(client_request, options.after):
            if self.guard is not None:
                await self.guard.check_rewind(client_request)
            message = "another gateway continued this response from before that event; read it again from the start"
            raise ClientError(ErrorType.CONFLICT, message, code="position_unknown", param="starting_after")
        event_id = read_event_id(options.event_id) if options.stream else None
        for stream in client_request.streams:
            stream.feed(ev.ReaderJoined())
        positions: Sequence[int] = [0] * len(client_request.streams)
        if event_id is not None:
            try:
                if await _matches_event_id(client_request, event_id):
                    positions = event_id.positions
                else:
                    error = _mismatch_error(client_request, event_id)
                    if self.guard is not None and (options.rewind or error.error is ErrorType.CONFLICT):
                        await self.guard.check_rewind(client_request)
                    if not options.rewind:
                        raise error
            except BaseException:
                for stream in client_request.streams:
                    stream.feed(ev.ReaderLeft())
                raise
        self.context.metrics.count(RETURNS, "shown")
        return await self.respond(
            request, client_request, stream=options.stream, positions=positions, after=options.after
        )

    async def _stream_response(
        self, request: web.Request, client_request: ClientRequest, writer: ResponseWriter, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Stream the response. Raises ClientError if it fails before the headers are sent."""
        response = None
        if (early := request.get(EARLY_RESPONSE)) is not None:
            response = early.response
            writer.check_at = early.due_at
        if response is None:
            response = SseResponse(request, headers)
        if response.is_chunked:
            writer.expect(response)
        is_complete = False
        try:
            await writer.wait_for_output(HEAD_WAIT)
            if writer.error is not None and not writer.began_ms:
                raise ClientError(*writer.error, code=writer.code)
            await writer.begin(request, response)
            await writer.follow()
            await response.write_eof()
            is_complete = writer.error is None
        except ConnectionError, TimeoutError:
            log.debug("client.gone", request_id=client_request.id)
        finally:
            if writer.began_ms and self.tracer is not None:
                self.tracer.written(client_request.streams[0], writer.began_ms, whole=is_complete)
        return response


def asks_for_ids(request: web.Request) -> bool:
    """Raises ClientError."""
    return wants_ids(request.headers, default=request.path.startswith("/v1/streams/"))


def _check_not_begun_as_another(request: web.Request, client_request: ClientRequest) -> None:
    """While a request waited, another with its idempotency key may have started. Raises ClientError."""
    opening = opening_of(request)
    if opening is None or opening.request_id == client_request.id:
        return
    if not any(stream.error for stream in client_request.streams):  # else this one takes its place
        message = "another request with this idempotency key came first; send it again to get that response"
        raise ClientError(ErrorType.UNAVAILABLE, message, code="moved")


def _unsubscribe(streams: Sequence[Stream], writer: ResponseWriter) -> None:
    for stream, choice in zip(streams, writer.choices, strict=True):
        stream.unsubscribe(choice)
    writer.choices.clear()  # breaks a reference cycle


@dataclass(frozen=True, slots=True)
class ResumeOptions:
    """How a client resumes: streaming after `event_id`, or with one body at the end.

    `rewind`: start over if the output does not match what the client has. `after`: the sequence number of the last
    event that a client of the Responses API has, or -1.
    """

    stream: bool = True
    event_id: str = ""
    rewind: bool = False
    after: int | None = None


def resume_options(request: web.Request) -> ResumeOptions:
    """Parse the options of a reconnect. Raises ClientError."""
    wants_ids(request.headers, default=True)  # reject a bad value before the client counts as a reader
    stream = bool_param(request, "stream", default=True)
    rewind = bool_param(request, "rewind", default=False)
    return ResumeOptions(stream, request.headers.get("last-event-id", ""), rewind, starting_after(request))


def starting_after(request: web.Request) -> int | None:
    """Parse the query parameter of that name. Raises ClientError."""
    if (value := request.query.get("starting_after")) is None:
        return None
    if not re.fullmatch("-1|[0-9]{1,18}", value):
        raise invalid(f"starting_after must be the sequence number of an event, not {value[:40]!r}", "starting_after")
    return int(value)


def _is_event_certain(client_request: ClientRequest, sequence_number: int) -> bool:
    """Return whether the events up to this one are the same for every client.

    A sequence number has no checksum, and Valkey may have lost tokens that an earlier owner had sent.
    """
    stream = client_request.streams[0]
    if stream.regenerated_from is None:
        return True
    items = cast("ResponsesEncoder", client_request.encoder()).choice_encoder(0, stream.id, stream.job)
    items.tokens(stream.tokens[: stream.regenerated_from], "", b"", "")
    return sequence_number <= items.sequence_number


class PositionWaiter(Subscriber):
    """A subscriber that writes nothing. `reached` is set when the stream reaches `position` or ends."""

    def __init__(self, stream: Stream, position: int) -> None:
        self.reached = asyncio.Event()
        self._stream = stream
        self.position = position
        stream.close_fast_path()
        stream.subscribers.append(self)

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        if note:
            self._stream.note = note  # leave it for subscribers that have a client
        if position >= self.position:
            self.reached.set()

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self.reached.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        self.reached.set()

    def disconnect(self) -> None:
        self.reached.set()


async def wait_for_positions(behind: Sequence[tuple[Stream, int]], seconds: float) -> None:
    """Wait up to `seconds` until each stream has reached its position or ended."""
    waiters = [PositionWaiter(stream, position) for stream, position in behind]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for waiter in waiters:
                    await waiter.reached.wait()
    finally:
        for (stream, _), waiter in zip(behind, waiters, strict=True):
            if waiter in stream.subscribers:
                stream.subscribers.remove(waiter)


async def _matches_event_id(client_request: ClientRequest, event_id: EventId) -> bool:
    """Return whether the output begins with what the client has.

    A client that is ahead after a takeover gets nothing until the missing tokens are regenerated and compared.
    """
    if len(event_id.positions) != len(client_request.streams):
        return False
    positions = zip(client_request.streams, event_id.positions, strict=True)
    if behind := [(stream, position) for stream, position in positions if _is_behind(stream, position)]:
        await wait_for_positions(behind, CATCH_UP_SECONDS)
    return fits(event_id, [stream.tokens[: stream.released_tokens] for stream in client_request.streams])


def _mismatch_error(client_request: ClientRequest, event_id: EventId) -> ClientError:
    """Return the error for an event id that does not match."""
    for stream, position in zip(client_request.streams, event_id.positions, strict=False):
        if position > stream.released_tokens and stream.error is not None:
            return ClientError(*stream.error)
        if _is_behind(stream, position):
            return ClientError(ErrorType.UNAVAILABLE, "the stream has not reached Last-Event-ID yet; reconnect shortly")
    message = "Last-Event-ID does not match the stream; use ?rewind=true to receive it from the start"
    return ClientError(ErrorType.CONFLICT, message, code="position_unknown", param="last-event-id")


def _is_behind(stream: Stream, position: int) -> bool:
    return position > stream.released_tokens and stream.state.epoch.term > 1 and stream.state.phase not in TERMINAL


def bool_param(request: web.Request, name: str, *, default: bool) -> bool:
    """Parse a boolean query parameter. Raises ClientError."""
    value = request.query.get(name, "")
    if value not in ("", "true", "false"):
        raise invalid(f"{name} must be true or false, not {value[:40]!r}", name)
    return value == "true" if value else default
