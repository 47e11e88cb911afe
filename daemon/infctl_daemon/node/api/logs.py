"""The engine log route: returns the last lines and optionally follows until the launch ends.

Engines print their arguments, so engine keys are redacted. Responses are bounded in lines, bytes and time, and a client
that stops reading is disconnected.
"""

import asyncio
import re
from collections.abc import AsyncIterator

from aiohttp import web

from infctl_daemon.node.api.errors import ApiError, invalid
from infctl_daemon.node.api.node_status import NodeReporter
from infctl_daemon.proc import log_tail

DEFAULT_LINES = 200
MAX_LINES = 10_000
MAX_FOLLOWERS = 16
FOLLOW_INTERVAL = 0.25  # seconds between polls of the file
MAX_FOLLOW_TIME = 6 * 3600.0
WRITE_DEADLINE = 30.0
MAX_LINE_BYTES = 64 * 1024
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
        whole_lines, newline, self._rest = (self._rest + data).rpartition(b"\n")
        redacted = redact(whole_lines + newline)
        if len(self._rest) > MAX_LINE_BYTES:
            # hold back what could be the start of a key
            rest = redact(self._rest)
            redacted = redacted + rest[:-_KEY_LENGTH]
            self._rest = rest[-_KEY_LENGTH:]
        return redacted

    def end(self) -> bytes:
        rest = self._rest
        self._rest = b""
        return redact(rest)


class LogRoutes:
    """Serves logs and limits concurrent followers."""

    def __init__(self, reporter: NodeReporter) -> None:
        self._reporter = reporter
        self._followers = 0

    async def respond(self, request: web.Request, group: str, launch: str) -> web.StreamResponse:
        lines = _parse_line_count(request.query.get("lines"))
        follow = request.query.get("follow", "") not in ("", "0", "false")
        if follow and self._followers >= MAX_FOLLOWERS:
            raise ApiError(503, "overloaded", f"{MAX_FOLLOWERS} clients are already following logs; try again later")
        path = self._reporter.log_path(launch)
        tail = await self._reporter.in_thread(log_tail.tail, path, lines)
        response = web.StreamResponse(headers={"x-infctl-cut": "1"} if tail.cut else None)
        response.content_type = "text/plain"
        response.charset = "utf-8"
        if follow:
            self._followers += 1
        try:
            async with asyncio.timeout(MAX_FOLLOW_TIME if follow else WRITE_DEADLINE):
                await response.prepare(request)
                async for chunk in self._read_chunks(group, launch, tail, follow=follow):
                    async with asyncio.timeout(WRITE_DEADLINE):
                        await response.write(chunk)
                await response.write_eof()
        except TimeoutError, ConnectionError:
            # abort, so that the client can tell that the response is incomplete
            if request.transport is not None:
                request.transport.abort()
        finally:
            if follow:
                self._followers -= 1
        return response

    async def _read_chunks(self, group: str, launch: str, tail: log_tail.Tail, *, follow: bool) -> AsyncIterator[bytes]:
        redactor = LineRedactor()
        offset = tail.end
        if redacted := redactor.take(tail.text):
            yield redacted
        while follow:
            # checked before reading, so that the launch's last output is still sent
            running = self._reporter.is_running(group, launch)
            data, offset = await self._reporter.in_thread(log_tail.read_from, self._reporter.log_path(launch), offset)
            if redacted := redactor.take(data):
                yield redacted
            if not data and not running:
                break
            if not data:
                await asyncio.sleep(FOLLOW_INTERVAL)
        if rest := redactor.end():
            yield rest


def _parse_line_count(text: str | None) -> int:
    if text is None:
        return DEFAULT_LINES
    if not text.isdecimal() or len(text) > 9 or int(text) > MAX_LINES:
        raise invalid(f"lines: expected a number up to {MAX_LINES}, not {text[:20]!r}", "lines")
    return int(text)
