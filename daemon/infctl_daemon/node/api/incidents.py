"""The `/v1/incidents` routes: list, details and bundle download.

Bundles are redacted when they are saved. Downloads have a deadline, and a client that stops reading is disconnected.
"""

import asyncio
import contextlib
from typing import Any

from aiohttp import web

from infctl.domain.errors import NotFound
from infctl_daemon.gpu import incident
from infctl_daemon.node.api.errors import ApiError, json_response, not_found
from infctl_daemon.node.api.node_status import NodeReporter

WRITE_DEADLINE = 30.0
MAX_SEND_TIME = 300.0
MAX_DOWNLOADS = 4
_CHUNK_BYTES = 128 * 1024


class IncidentRoutes:
    """Serves incidents and limits concurrent downloads."""

    def __init__(self, reporter: NodeReporter) -> None:
        self._reporter = reporter
        self._downloads = 0

    async def index(self, request: web.Request) -> web.Response:
        incidents = await self._reporter.in_thread(incident.load_index, self._reporter.state_dir)
        return json_response({"node": self._reporter.node, "incidents": incidents})

    async def details(self, request: web.Request) -> web.Response:
        return json_response(await self._read_incident(incident.load_one, request))

    async def bundle(self, request: web.Request) -> web.StreamResponse:
        if self._downloads >= MAX_DOWNLOADS:
            raise ApiError(503, "overloaded", f"{MAX_DOWNLOADS} bundle downloads are already running; try again later")
        self._downloads += 1
        file = None
        try:
            file = await self._read_incident(incident.open_bundle, request)
            response = web.StreamResponse()
            response.content_type = "application/gzip"
            async with asyncio.timeout(MAX_SEND_TIME):
                await response.prepare(request)
                while chunk := await self._reporter.in_thread(file.read, _CHUNK_BYTES):
                    async with asyncio.timeout(WRITE_DEADLINE):
                        await response.write(chunk)
                await response.write_eof()
            return response
        except TimeoutError, ConnectionError:
            if request.transport is not None:
                request.transport.abort()
            raise ConnectionResetError("bundle download aborted") from None
        finally:
            self._downloads -= 1
            if file is not None:
                with contextlib.suppress(OSError):
                    file.close()

    async def _read_incident(self, read: Any, request: web.Request) -> Any:
        """Raises ApiError (404)."""
        try:
            return await self._reporter.in_thread(read, self._reporter.state_dir, request.match_info["incident"])
        except NotFound as error:
            raise not_found(error.message) from None
