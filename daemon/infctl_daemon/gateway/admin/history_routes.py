"""Admin routes that read the request history. With several workers the supervisor serves them, from the same file."""

import asyncio
import sqlite3
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl.store.records.history import HistoryAnswer
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.history.database import HistorySettings
from infctl_daemon.gateway.history.queries import QUERY_SECONDS, HistoryReader, Query, open_history
from infctl_daemon.runtime.own_thread import start_probe

HISTORY_PATH = "/v1/history"
MAX_QUERIES = 2  # at once: they share a core with the streams, and a hung disk keeps their threads

type Read = Callable[[HistoryReader], HistoryAnswer]
_READS: dict[str, Read] = {
    "requests": HistoryReader.read_requests,
    "usage": HistoryReader.read_usage,
    "events": HistoryReader.read_events,
    "keys": HistoryReader.read_keys,
}


@dataclass(eq=False)
class HistoryRoutes:
    """`settings` is None if the history is turned off."""

    settings: HistorySettings | None
    _slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_QUERIES))

    def add_to(self, router: web.UrlDispatcher) -> None:
        for name, read in _READS.items():
            router.add_get(f"{HISTORY_PATH}/{name}", partial(self._answer, read), allow_head=False)

    async def _answer(self, read: Read, request: web.Request) -> web.Response:
        """Raises ClientError."""
        if self.settings is None:
            message = "it keeps no history, because history.retentionDays is 0"
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)
        path = self.settings.path
        try:
            query = msgspec.convert(dict(request.query), Query, strict=False)
        except msgspec.ValidationError as error:
            raise invalid(str(error)) from None

        def run() -> bytes | sqlite3.Error:
            try:
                with open_history(path, query) as reader:
                    return msgspec.json.encode(read(reader))
            except sqlite3.Error as error:
                return error

        try:
            async with asyncio.timeout(QUERY_SECONDS):
                await self._slots.acquire()
                thread = start_probe(run)  # requests are parsed in the shared threads
                thread.add_done_callback(lambda _: self._slots.release())
                result = await asyncio.shield(thread)
        except TimeoutError:
            message = f"the history did not answer within {QUERY_SECONDS:g} s; ask for a shorter period"
            raise ClientError(ErrorType.DEADLINE, message) from None
        if not isinstance(result, bytes):
            raise ClientError(ErrorType.UNAVAILABLE, f"cannot read {path}: {result or 'invalid content'}")
        return web.Response(body=result, content_type="application/json")
