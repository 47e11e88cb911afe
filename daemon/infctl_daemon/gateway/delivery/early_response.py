"""Sends keep-alives to a streaming client whose request has no streams yet, whatever it waits for.

The first one begins the response, so later errors are events.
"""

import asyncio
import contextlib
from collections.abc import Callable

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.sse_response import SseResponse
from infctl_daemon.gateway.errors import INTERNAL_ERROR, ClientError
from infctl_daemon.gateway.protocols.registry import Api
from infctl_daemon.gateway.protocols.sse import BLANK, Opening

log = structlog.get_logger()


class EarlyResponse:
    """It sends a keep-alive every `seconds` between `start` and `stop`. `api` is None for a reconnect.

    `opening` and `response` are set once the response has begun. `has_events`: it has had more than blank lines.
    """

    __slots__ = (
        "_make_opening",
        "_request",
        "_seconds",
        "_timer",
        "api",
        "due_at",
        "has_events",
        "opening",
        "response",
    )

    def __init__(
        self, request: web.Request, seconds: float, api: Api | None, make_opening: Callable[[], Opening]
    ) -> None:
        self._request = request
        self._seconds = seconds
        self._make_opening = make_opening
        self._timer: asyncio.TimerHandle | None = None
        self.api = api
        self.opening: Opening | None = None
        self.response: SseResponse | None = None
        self.has_events = False
        self.due_at = 0.0

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self.stop()
        self.due_at = loop.time() + self._seconds
        self._timer = loop.call_later(self._seconds, self.send)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def send(self) -> None:
        """Send one now, and go on from there."""
        if self.opening is None or self.response is None:
            self.opening = self._make_opening()
            self.response = SseResponse(self._request, {"x-infctl-request-id": self.opening.request_id})
        events = self.api.keep_alive(self.opening, not self.has_events) if self.api else b""
        self.has_events = bool(events)
        self.response.write_now(events or BLANK)
        self.start()


EARLY_RESPONSE = web.RequestKey("early_response", EarlyResponse)


def opening_of(request: web.Request) -> Opening | None:
    """Return what the client has been told, if a keep-alive has begun the response."""
    early = request.get(EARLY_RESPONSE)
    return early.opening if early is not None else None


@web.middleware
async def errors_as_events(request: web.Request, handler: Handler) -> web.StreamResponse:
    """End the keep-alives with the request. Send an error as an event if they have begun the response."""
    try:
        return await handler(request)
    except Exception as error:
        early: EarlyResponse | None = request.get(EARLY_RESPONSE)
        if early is None or early.opening is None or early.response is None:
            raise
        early.stop()
        if not isinstance(error, ClientError | ConnectionError):
            log.exception("request.failed", path=request.path)
        if early.api is None:
            # After a reconnect, an error event would mean that the stream has ended. The next try gets a status.
            if request.transport is not None:
                request.transport.abort()
            return early.response
        failure = error if isinstance(error, ClientError) else ClientError(ErrorType.INTERNAL, INTERNAL_ERROR)
        with contextlib.suppress(ConnectionError):
            await early.response.write_eof(early.api.error_events(early.opening, failure))
        return early.response
    finally:
        if (early := request.pop(EARLY_RESPONSE, None)) is not None:  # also breaks a reference cycle
            early.stop()
