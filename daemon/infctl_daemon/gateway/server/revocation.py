"""Ends the requests of API keys that are no longer in the keys file.

Invariant: only a key that a valid file has lacked for several seconds counts as revoked. Every process checks the keys
that it is serving, so it makes no difference where a request began. A key that has expired ends nothing.
"""

import asyncio

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import CancelRequested, ErrorType
from infctl_daemon.gateway.auth.api_keys import ApiKeyStore
from infctl_daemon.gateway.auth.principal import principal_of
from infctl_daemon.gateway.delivery.early_response import opening_of
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.streams.registry import StreamRegistry

CHECK_SECONDS = 1.0  # as often as the keys file is read
# Checks in a row without the key. A file that an editor has half written can be valid, and a new key reaches hosts at
# different times.
CHECKS_TO_END_STREAMS = 4
# Later, so that a reader gets its stream's own error, also from another host, whose file can be 2 s behind
CHECKS_TO_END_HANDLERS = CHECKS_TO_END_STREAMS + 3
ACTOR = "the revocation of its API key"


class Revoker:
    """`guard` must come after authentication."""

    def __init__(self, keys: ApiKeyStore, registry: StreamRegistry) -> None:
        self._keys = keys
        self._registry = registry
        self._handlers: dict[asyncio.Timeout, str] = {}  # what ends each open HTTP request, and the id of its key
        self._missed_checks: dict[str, int] = {}  # by key id

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """End a request that has no stream of its own: it waits, or reads another key's. Raises ClientError."""
        if not (key_id := principal_of(request).key_id):
            return await handler(request)
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._handlers[timeout] = key_id
                return await handler(request)
        except TimeoutError:
            if not timeout.expired():
                raise
        finally:
            self._handlers.pop(timeout, None)
        if request.writer.output_size and opening_of(request) is None and request.transport is not None:
            request.transport.abort()  # an error event would mean that the stream has ended; a reconnect gets 401
        raise ClientError(ErrorType.UNAUTHORIZED, f"cancelled by {ACTOR}")

    async def run(self) -> None:
        while self._keys.path is not None:
            await asyncio.sleep(CHECK_SECONDS)
            in_use = {stream.caller.principal.key_id for stream in self._registry.streams.values()}
            in_use.update(self._handlers.values())
            missing = await self._keys.find_missing(in_use - {""})
            self._missed_checks = {key_id: self._missed_checks.get(key_id, 0) + 1 for key_id in missing}
            if missing:
                self._end_requests()

    def _end_requests(self) -> None:
        for stream in list(self._registry.streams.values()):
            if self._missed_checks.get(stream.caller.principal.key_id, 0) >= CHECKS_TO_END_STREAMS:
                stream.feed(CancelRequested(ACTOR, ErrorType.UNAUTHORIZED))
        for timeout, key_id in self._handlers.items():
            if self._missed_checks.get(key_id, 0) >= CHECKS_TO_END_HANDLERS and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time())
