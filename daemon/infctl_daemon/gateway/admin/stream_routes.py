"""Admin routes that inspect single streams.

    GET /v1/streams/<id>            details of one stream, or of all streams of a request
    GET /v1/streams/<id>/follow     a line of JSON for each change, until it ends
    ...?content=1                   adds the output, and on the first route the prompt

Following a stream neither keeps it alive nor slows it down. Content requires an authenticated admin port, and each read
of it writes an event that names the reader.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import Any

import msgspec
import structlog
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError, invalid, json_response
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.request_registry import RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.stream_info import StreamInfoCache

VIEWER = web.RequestKey("viewer", bool)  # the request's token may not read prompts or output
ACTOR_HEADER = "x-infctl-actor"
MAX_FOLLOWERS = 16
POLL_INTERVAL = 0.25
KEEP_ALIVE = 5.0  # seconds between lines when nothing changes
MAX_NAME = 100
log = structlog.get_logger()
_line = msgspec.json.Encoder().encode


@dataclass(eq=False)
class StreamRoutes:
    """`guarded`: the admin port requires a token or a certificate."""

    context: GatewayContext
    registry: StreamRegistry
    requests: RequestRegistry
    info: StreamInfoCache
    records: RecordPublisher
    guarded: bool
    followers: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_FOLLOWERS))

    async def show(self, request: web.Request) -> web.Response:
        """Return the details of a stream or request. Raises ClientError."""
        named = request.match_info["id"]
        found = self._known(named)
        if not self._wants_content(request):
            current = [self.info.describe(stream) for stream in found] or self.info.find(named)
            if not current:
                raise self._unknown()
            return json_response({"streams": current})
        if not found:
            raise self._unknown()
        self._audit_read(request, named)
        return json_response(
            {"streams": [{**self.info.describe(stream), "content": _content(stream)} for stream in found]}
        )

    async def follow(self, request: web.Request) -> web.StreamResponse:
        """Stream a stream's changes. Raises ClientError before the first line."""
        named = request.match_info["id"]
        content = self._wants_content(request)
        found = self._known(named)
        if not found:
            raise self._unknown()
        if len(found) > 1:
            raise invalid(
                f"the request has several choices; follow one: {', '.join(stream.id for stream in found)}", "id"
            )
        places = self.followers
        if places.locked():
            raise ClientError(ErrorType.OVERLOADED, f"at most {MAX_FOLLOWERS} streams can be followed at once")
        async with places:
            log.info("stream.followed", stream=named, by=_reader(request))
            if content:
                self._audit_read(request, named)
            response = web.StreamResponse(headers={"content-type": "application/jsonl"})
            await response.prepare(request)
            await _write_changes(response, found[0], content=content)
            return response

    def _known(self, named: str) -> list[Stream]:
        """Return the matching streams that are running or retained for resume."""
        if found := self.registry.find(named):
            return found
        client_request = self.requests.find(named)
        return (
            []
            if client_request is None
            else [stream for stream in client_request.streams if named in (stream.id, client_request.id)]
        )

    def _wants_content(self, request: web.Request) -> bool:
        """Return whether content is requested. Raises ClientError if the caller may not read it."""
        if request.query.get("content", "0") != "1":
            return False
        if not self.guarded:
            message = "reading prompts and output requires an admin token (adminTokenFile) or client certificates"
            raise ClientError(ErrorType.UNAUTHORIZED, message, status=403)
        if request[VIEWER]:
            raise ClientError(ErrorType.UNAUTHORIZED, "a viewer token cannot read prompts or output", status=403)
        return True

    def _audit_read(self, request: web.Request, named: str) -> None:
        principal = _reader(request)
        self.records.announce("stream.content-read", f"stream/{named}", "", f"by {principal}", {}, actor=principal)
        log.info("stream.content_read", stream=named, by=principal)

    def _unknown(self) -> ClientError:
        message = f"gateway/{self.context.name} has no such stream, or no longer retains it"
        return ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)


async def _write_changes(response: web.StreamResponse, stream: Stream, *, content: bool) -> None:
    sent: dict[str, Any] = {}
    sent_at = 0.0
    length = 0
    while True:
        over = stream.ended.is_set()
        now = stream.context.now()
        current = _progress(stream)
        if current != sent or over or now - sent_at >= KEEP_ALIVE:
            sent = current
            sent_at = now
            if content:
                text = stream.full_text
                current = {**current, "text": text[length:]}
                length = len(text)
            await response.write(_line(current) + b"\n")
        if over:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_INTERVAL):
                await stream.ended.wait()


def _progress(stream: Stream) -> dict[str, Any]:
    state = stream.state
    return {
        "state": state.phase.value,
        "owned": state.owned,
        "term": state.epoch.term,
        "attempt": state.epoch.attempt,
        "group": stream.placement.group if state.launch else "",
        "committed": state.committed,
        "lost": state.lost,
        "finish_reason": stream.finish_reason,
        "error": stream.why_failed,
    }


def _content(stream: Stream) -> dict[str, Any]:
    """Return all that is needed to reproduce the output. `limits` are the parameters that a replay adjusts."""
    job = stream.job
    return {
        "prompt_ids": job.prompt_ids,
        "token_ids": stream.tokens,
        "text": stream.full_text,
        "sampling": job.request.sampling,
        "limits": job.sampling,
        "extra": job.request.extra,
        "tokenizer_digest": stream.placement.tokenizer_digest,
    }


def _reader(request: web.Request) -> str:
    """Return the reader's self-reported name; all operators share one token."""
    given = request.headers.get(ACTOR_HEADER, "")[:MAX_NAME]
    return given if given and given.isprintable() else f"unknown user at {request.remote}"
