"""Admin routes that inspect single streams.

    GET /v1/streams/<id>            details of one stream, or of all streams of a request
    GET /v1/streams/<id>/follow     a line of JSON for each change, until it ends
    ...?content=1                   adds the output, and on the first route the prompt

Following a stream neither keeps it alive nor slows it down. Content requires an authenticated admin port, and each read
of it writes an event that names the reader.
"""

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

READER = web.RequestKey("reader", str)  # who asks, for the audit log
ACTOR_HEADER = "x-infctl-actor"
MAX_FOLLOWERS = 16
POLL_INTERVAL = 0.25
KEEP_ALIVE = 5.0  # seconds between lines when nothing changes, so that a follower soon notices a dead gateway
MAX_ACTOR_LENGTH = 100
log = structlog.get_logger()
_encode_json = msgspec.json.Encoder().encode


@dataclass(eq=False)
class StreamRoutes:
    """`guarded`: the admin port requires a token or a certificate, or answers only its own user and root."""

    context: GatewayContext
    registry: StreamRegistry
    requests: RequestRegistry
    info: StreamInfoCache
    records: RecordPublisher
    guarded: bool
    followers: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_FOLLOWERS))

    async def show(self, request: web.Request) -> web.Response:
        """Return the details of a stream or request. Raises ClientError."""
        target_id = request.match_info["id"]
        streams = self._find_streams(target_id)
        if not self._wants_content(request):
            details = [self.info.describe(stream) for stream in streams] or self.info.find(target_id)
            if not details:
                raise self._not_found_error()
            return json_response({"streams": details})
        if not streams:
            raise self._not_found_error()
        self._audit_read(request, target_id)
        return json_response(
            {"streams": [{**self.info.describe(stream), "content": _content(stream)} for stream in streams]}
        )

    async def follow(self, request: web.Request) -> web.StreamResponse:
        """Stream a stream's changes. Raises ClientError before the first line."""
        target_id = request.match_info["id"]
        content = self._wants_content(request)
        streams = self._find_streams(target_id)
        if not streams:
            raise self._not_found_error()
        if len(streams) > 1:
            raise invalid(
                f"the request has several choices; follow one: {', '.join(stream.id for stream in streams)}", "id"
            )
        followers = self.followers
        if followers.locked():
            raise ClientError(ErrorType.OVERLOADED, f"at most {MAX_FOLLOWERS} streams can be followed at once")
        async with followers:
            log.info("stream.followed", stream=target_id, by=request[READER])
            if content:
                self._audit_read(request, target_id)
            response = web.StreamResponse(headers={"content-type": "application/jsonl"})
            await response.prepare(request)
            await _write_changes(response, streams[0], content=content)
            return response

    def _find_streams(self, target_id: str) -> list[Stream]:
        """Return the matching streams that are running or retained for resume."""
        if streams := self.registry.find(target_id):
            return streams
        client_request = self.requests.find(target_id)
        if client_request is None:
            return []
        return [stream for stream in client_request.streams if target_id in (stream.id, client_request.id)]

    def _wants_content(self, request: web.Request) -> bool:
        """Return whether content is requested. Raises ClientError if the caller may not read it."""
        if not asks_for_content(request):
            return False
        if not self.guarded:
            message = "reading prompts and output requires an admin token (adminTokenFile) or client certificates"
            raise ClientError(ErrorType.UNAUTHORIZED, message, status=403)
        return True

    def _audit_read(self, request: web.Request, target_id: str) -> None:
        principal = request[READER]
        self.records.announce("stream.content-read", f"stream/{target_id}", "", f"by {principal}", {}, actor=principal)
        log.info("stream.content_read", stream=target_id, by=principal)

    def _not_found_error(self) -> ClientError:
        message = f"gateway/{self.context.name} has no such stream, or no longer retains it"
        return ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)


async def _write_changes(response: web.StreamResponse, stream: Stream, *, content: bool) -> None:
    sent: dict[str, Any] = {}
    sent_at = 0.0
    sent_length = 0
    while True:
        has_ended = stream.ended.is_set()
        now = stream.context.now()
        progress = _progress(stream)
        if progress != sent or has_ended or now - sent_at >= KEEP_ALIVE:
            sent = progress
            sent_at = now
            if content:
                text = stream.full_text
                progress = {**progress, "text": text[sent_length:]}
                sent_length = len(text)
            await response.write(_encode_json(progress) + b"\n")
        if has_ended:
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
        "prompt_ids": list(job.prompt_ids),
        "token_ids": [] if job.sampling.task else stream.tokens,
        "text": stream.full_text,
        "sampling": job.request.sampling,
        "limits": job.sampling,
        "extra": job.request.extra,
        "tokenizer_digest": stream.placement.tokenizer_digest,
    }


def asks_for_content(request: web.Request) -> bool:
    return request.query.get("content") == "1"


def reported_reader(request: web.Request) -> str:
    """Return the name that the reader gives, since a token does not tell who holds it."""
    actor = request.headers.get(ACTOR_HEADER, "")[:MAX_ACTOR_LENGTH]
    return actor if actor and actor.isprintable() else f"unknown user at {request.remote}"
