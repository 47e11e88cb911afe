"""The engine log route: returns the last lines and optionally follows until the launch ends.

Engines print their arguments, so engine keys are redacted. Responses are bounded in lines, bytes and time, and a client
that stops reading is disconnected.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator

from aiohttp import web

from infctl_daemon.node.api.errors import ApiError, invalid
from infctl_daemon.node.api.node_status import NodeReporter
from infctl_daemon.proc import log_tail

LINES = 200
MAX_LINES = 10_000
MOST_FOLLOWERS = 16
FOLLOW_INTERVAL = 0.25  # seconds between polls of the file
MAX_FOLLOW_TIME = 6 * 3600.0
WRITE_DEADLINE = 30.0
MAX_LINE = 64 * 1024
# matches the key of any launch, including old ones that are no longer on record
_KEY = re.compile(rb"k[0-9a-f]{48}")
_KEY_LENGTH = 49


def redact(text: bytes) -> bytes:
    """Remove engine keys from the text."""
    return _KEY.sub(b"***", text)


class LineRedactor:
    """Splits a byte stream into redacted lines. A very long line is passed on in pieces."""

    def __init__(self) -> None:
        self._rest = b""

    def take(self, data: bytes) -> bytes:
        whole, newline, self._rest = (self._rest + data).rpartition(b"\n")
        ready = redact(whole + newline)
        if len(self._rest) > MAX_LINE:
            # hold back what could be the start of a key
            rest = redact(self._rest)
            ready = ready + rest[:-_KEY_LENGTH]
            self._rest = rest[-_KEY_LENGTH:]
        return ready

    def end(self) -> bytes:
        rest = self._rest
        self._rest = b""
        return redact(rest)


class LogRoutes:
    """Serves logs and limits concurrent followers."""

    def __init__(self, facts: NodeReporter) -> None:
        self._facts = facts
        self._following = 0

    async def answer(self, request: web.Request, group: str, launch: str) -> web.StreamResponse:
        lines = _lines(request.query.get("lines"))
        follow = request.query.get("follow", "") not in ("", "0", "false")
        if follow and self._following >= MOST_FOLLOWERS:
            raise ApiError(503, "overloaded", f"{MOST_FOLLOWERS} clients are already following logs; try again later")
        path = self._facts.log_path(launch)
        found = await self._facts.in_thread(log_tail.tail, path, lines)
        response = web.StreamResponse(headers={"x-infctl-cut": "1"} if found.cut else None)
        response.content_type = "text/plain"
        response.charset = "utf-8"
        self._following += follow
        try:
            async with asyncio.timeout(MAX_FOLLOW_TIME if follow else WRITE_DEADLINE):
                await response.prepare(request)
                async for part in self._parts(group, launch, found, follow=follow):
                    async with asyncio.timeout(WRITE_DEADLINE):
                        await response.write(part)
                await response.write_eof()
        except (TimeoutError, ConnectionError):
            # abort, so that the client can tell that the response is incomplete
            if request.transport is not None:
                request.transport.abort()
        finally:
            self._following -= follow
        return response

    async def _parts(self, group: str, launch: str, found: log_tail.Tail, *, follow: bool) -> AsyncIterator[bytes]:
        lines = LineRedactor()
        at = found.end
        if ready := lines.take(found.text):
            yield ready
        while follow:
            # checked before reading, so that the launch's last output is still sent
            running = self._facts.running(group, launch)
            data, at = await self._facts.in_thread(log_tail.more, self._facts.log_path(launch), at)
            if ready := lines.take(data):
                yield ready
            if not data and not running:
                break
            if not data:
                await asyncio.sleep(FOLLOW_INTERVAL)
        if rest := lines.end():
            yield rest


def _lines(text: str | None) -> int:
    if text is None:
        return LINES
    if not text.isdecimal() or len(text) > 9 or int(text) > MAX_LINES:
        raise invalid(f"lines: expected a number up to {MAX_LINES}, not {text[:20]!r}", "lines")
    return int(text)
