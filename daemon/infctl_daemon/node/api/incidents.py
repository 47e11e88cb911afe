"""The `/v1/incidents` routes: list, details and bundle download.

Bundles are redacted when they are saved. Downloads have a deadline, and a client that stops reading is disconnected.
"""

from __future__ import annotations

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
MAX_SENDERS = 4
_PIECE = 128 * 1024


class IncidentRoutes:
    """Serves incidents and limits concurrent downloads."""

    def __init__(self, facts: NodeReporter) -> None:
        self._facts = facts
        self._sending = 0

    async def listed(self, request: web.Request) -> web.Response:
        found = await self._facts.in_thread(incident.load_index, self._facts.state_dir)
        return json_response({"node": self._facts.node, "incidents": found})

    async def one(self, request: web.Request) -> web.Response:
        return json_response(await self._known(incident.load_one, request))

    async def bundle(self, request: web.Request) -> web.StreamResponse:
        if self._sending >= MAX_SENDERS:
            raise ApiError(503, "overloaded", f"{MAX_SENDERS} bundle downloads are already running; try again later")
        self._sending += 1
        file = None
        try:
            file = await self._known(incident.open_bundle, request)
            response = web.StreamResponse()
            response.content_type = "application/gzip"
            async with asyncio.timeout(MAX_SEND_TIME):
                await response.prepare(request)
                while piece := await self._facts.in_thread(file.read, _PIECE):
                    async with asyncio.timeout(WRITE_DEADLINE):
                        await response.write(piece)
                await response.write_eof()
            return response
        except (TimeoutError, ConnectionError):
            if request.transport is not None:
                request.transport.abort()
            raise ConnectionResetError("bundle download aborted") from None
        finally:
            self._sending -= 1
            if file is not None:
                with contextlib.suppress(OSError):
                    file.close()

    async def _known(self, read: Any, request: web.Request) -> Any:
        """Raises ApiError (404)."""
        try:
            return await self._facts.in_thread(read, self._facts.state_dir, request.match_info["incident"])
        except NotFound as error:
            raise not_found(error.message) from None
