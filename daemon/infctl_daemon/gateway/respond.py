"""One response of one client: shows a request's streams from wherever this client is, to their end or until it goes.

Kept true: a response is a reader and no more. A stream learns that it has gone and decides itself what follows; several
responses may show one request at once, each in the request's own form.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
import structlog
from aiohttp import web
from msgspec.structs import replace

from infctl.domain import request_events as ev
from infctl.domain.request import TERMINAL
from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.answer import Answer
from infctl_daemon.gateway.calls import Call
from infctl_daemon.gateway.catalogue import RETURNS
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.event_stream import EventStream
from infctl_daemon.gateway.lookout import caught_up
from infctl_daemon.gateway.marks import Mark, fits, read_mark
from infctl_daemon.gateway.principal import Principal
from infctl_daemon.gateway.stream import Stream

CATCH_UP = 10.0
log = structlog.get_logger()
# an engine that is full takes a request with a 200 and then refuses it: for so long a client's own status waits
HEAD_WAIT = 0.5


async def respond(
    request: web.Request, call: Call, keep_alive: float, *, stream: bool, positions: Sequence[int] | None = None
) -> web.StreamResponse:
    """`positions`: where a client that came back is in each answer. Every stream must have counted this reader already.

    Raises ClientError before the response has begun.
    """
    answer = Answer(call.form(), replace(call.bundle, stream=stream), keep_alive, call.streams[0].core.rounds)
    parts = [answer.join(one.id, one.job) for one in call.streams]
    for one, part, position in zip(call.streams, parts, positions or (), strict=False):
        part.stands_after(one.tokens[:position])
    headers = call.headers
    if positions is not None:
        headers = {**headers, "x-infctl-position": ".".join(map(str, positions))}
    call.answers.append(answer)
    try:
        for one, part, position in zip(call.streams, parts, positions or [0] * len(parts), strict=True):
            one.show(part, position)
        if stream:
            return await _stream_out(request, call, answer, headers)
        await answer.done.wait()
        if answer.error is not None:
            raise ClientError(*answer.error, code=answer.code)
        return web.Response(body=msgspec.json.encode(answer.whole()), headers=headers, content_type="application/json")
    except ClientError as error:
        error.headers = headers
        raise
    finally:
        # a client that is gone ends up here by cancellation
        call.answers.remove(answer)
        answer.release()
        call.streams[0].core.partings.take(partial(_leave, call.streams, answer))


def _leave(streams: Sequence[Stream], answer: Answer) -> None:
    for one, part in zip(streams, answer.parts, strict=True):
        one.leave(part)
    answer.parts.clear()  # they know it, too: garbage is looked for seldom


async def _stream_out(request: web.Request, call: Call, answer: Answer, headers: dict[str, str]) -> web.StreamResponse:
    """Raises ClientError where the answer fails before its head is out."""
    headers = {**headers, "content-type": "text/event-stream", "cache-control": "no-store"}
    response: web.StreamResponse
    if request.version >= (1, 1):
        response = EventStream(request, headers)
        answer.expect(response)
    else:
        response = web.StreamResponse(headers=headers)
        end_with_connection(request, response)
    whole = False
    try:
        await answer.first_word(HEAD_WAIT)
        if answer.error is not None and not answer.began_ms:
            raise ClientError(*answer.error, code=answer.code)
        await answer.begin(request, response)
        await answer.follow()
        await response.write_eof()
        whole = answer.error is None
    except (ConnectionError, TimeoutError):
        log.debug("client.gone", request_id=call.id)
    finally:
        if answer.began_ms and (traces := call.streams[0].core.traces) is not None:
            traces.written(call.streams[0], answer.began_ms, whole=whole)
    return response


def end_with_connection(request: web.Request, response: web.StreamResponse) -> None:
    """For a client of HTTP/1.0 a response of unknown length ends where its connection does; others are sent chunks."""
    if request.version < (1, 1):
        response.force_close()


@dataclass(frozen=True, slots=True)
class View:
    """How a client wants to see an answer that exists: as a stream after `mark`, or whole once it has ended.

    `rewind`: from its start where it does not begin with what the client has.
    """

    stream: bool = True
    mark: str = ""
    rewind: bool = False


def view_of(request: web.Request) -> View:
    """Raises ClientError."""
    stream, rewind = (_switch(request, name, default=name == "stream") for name in ("stream", "rewind"))
    return View(stream, request.headers.get("last-event-id", ""), rewind)


async def come_back(
    request: web.Request, core: Core, named: str, who: Principal, keep_alive: float, view: View
) -> web.StreamResponse:
    """Show what this gateway has. Raises ClientError."""
    call = core.calls.find(named)
    if call is None or not who.may_touch(call.who.name):
        raise ClientError(ErrorType.INVALID_REQUEST, "no such stream here", code="not_found", status=404)
    if view.stream and call.bundle.keep != call.bundle.per_prompt:
        raise invalid("best_of cannot be streamed: ask with ?stream=false", "stream")
    mark = read_mark(view.mark) if view.stream else None
    for one in call.streams:
        one.feed(ev.ReaderJoined())
    positions: Sequence[int] = [0] * len(call.streams)
    if mark is not None:
        try:
            if await _begins_so(call, mark):
                positions = mark.positions
            elif not view.rewind:
                raise _why_not(call, mark)
        except BaseException:
            for one in call.streams:
                one.feed(ev.ReaderLeft())
            raise
    core.chronicle.book.count(RETURNS, "shown")
    return await respond(request, call, keep_alive, stream=view.stream, positions=positions)


async def _begins_so(call: Call, mark: Mark) -> bool:
    """Whether the answer goes as the client has it.

    A client may be ahead of what a gateway found in the store when it took the stream over. The tokens between are made
    again, and the digest tells whether they are the same: nothing is shown before.
    """
    if len(mark.positions) != len(call.streams):
        return False
    places = zip(call.streams, mark.positions, strict=True)
    if behind := [(stream, position) for stream, position in places if _is_behind(stream, position)]:
        await caught_up(behind, CATCH_UP)
    return fits(mark, [one.tokens[: one.shown] for one in call.streams])


def _why_not(call: Call, mark: Mark) -> ClientError:
    """What a client is told whose mark does not fit."""
    for stream, position in zip(call.streams, mark.positions, strict=False):
        if position > stream.shown and stream.error is not None:
            return ClientError(*stream.error)
        if _is_behind(stream, position):
            return ClientError(ErrorType.UNAVAILABLE, "the answer is not yet where this client is: come back")
    message = "what this client has is not how the answer goes; ?rewind=true sends it again from its start"
    return ClientError(ErrorType.CONFLICT, message, code="position_unknown", param="last-event-id")


def _is_behind(stream: Stream, position: int) -> bool:
    return position > stream.shown and stream.state.epoch.term > 1 and stream.state.phase not in TERMINAL


def _switch(request: web.Request, name: str, *, default: bool) -> bool:
    """Raises ClientError."""
    word = request.query.get(name, "")
    if word not in ("", "true", "false"):
        raise invalid(f"{name} is true or false, not {word[:40]!r}", name)
    return word == "true" if word else default
