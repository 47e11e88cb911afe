"""Who is let in: by an API key, by a client certificate, or as nobody in particular where that is allowed.

Kept true: a request is let in before anything of its body is read (a precedent is for a head that was let in before,
ADR 11); why somebody is not says nothing about others.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from aiohttp import web

from infctl.config.access import Access
from infctl.domain.api_key import ApiKey
from infctl.domain.ids import NAME
from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.allowance import UNBOUNDED, Allowance, Usage, allow
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.keyring import Keyring
from infctl_daemon.gateway.precedents import LET_IN_BY
from infctl_daemon.gateway.principal import ANYONE, Principal, let_in
from infctl_daemon.runtime.bearer import bearer
from infctl_daemon.runtime.door import Door
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.server_tls import ServerTls

OPEN = frozenset({"/health", "/ready"})  # load balancers have no key
STREAMS = "/v1/streams/"  # who comes back to an answer, or ends it, asks for nothing new


class Gate:
    """`door` is for connections, `check` for each request."""

    def __init__(self, access: Access, log: Logger, counters: dict[str, int]) -> None:
        """`counters` get one for each reason to refuse a caller. Raises ConfigError."""
        bounds = access.bounds
        self.bounds = bounds
        self.keyring = Keyring(access.keys_file, log)
        self.tls = ServerTls(access.tls, log, "the gateway", optional=True) if access.tls else None
        self.door = Door(
            bounds.most,
            bounds.head,
            self.tls,
            slow_client=bounds.slow_client,
            most_per_address=bounds.most_per_address,
        )
        self._open = access.anonymous or not access.closed
        self._usage: dict[str, Usage] = {}
        self._counters = counters

    @web.middleware
    async def check(self, request: web.Request, handler: Callable[[web.Request], Any]) -> web.StreamResponse:
        self.door.heard(request.protocol)
        try:
            if request.path not in OPEN:
                self._let_in(request)
            response: web.StreamResponse = await handler(request)
            return response
        except ClientError as error:
            if error.status in (401, 429):
                self._counters[f"refused_{error.code or error.error.value}"] += 1
            raise

    def _let_in(self, request: web.Request) -> None:
        """Raises ClientError (401, 429)."""
        request[LET_IN_BY] = self.keyring.edition()
        key = self._key_of(request)
        if key is None:
            let_in(request, ANYONE)
            allow(request, UNBOUNDED)
            return
        if key.expired(time.time()):
            raise ClientError(ErrorType.UNAUTHORIZED, "this API key has expired", code="key_expired")
        let_in(request, Principal(key.name, key.operator))
        allowance = Allowance(key.limits, self._usage.setdefault(key.name, Usage()))
        allow(request, allowance)
        if not request.path.startswith(STREAMS):
            allowance.ask()

    def _key_of(self, request: web.Request) -> ApiKey | None:
        """A key that is not known is none: client libraries send one whether there is any or not."""
        given = bearer(request.headers)
        if given and (known := self.keyring.of(given)) is not None:
            return known
        if self.tls is not None and (name := _common_name(request)):
            if not NAME.fullmatch(name) or name == ANYONE.name:
                raise ClientError(ErrorType.UNAUTHORIZED, f"the certificate's CN {name[:80]!r} is not a legal name")
            return self.keyring.of_certificate(name)
        if self._open:
            return None
        message = "this API key is not known" if given else "an API key is needed: Authorization: Bearer KEY"
        raise ClientError(ErrorType.UNAUTHORIZED, message)


def _common_name(request: web.Request) -> str:
    """The CN of the certificate that the client has shown, "" where it has none; the handshake has checked it."""
    shown = request.get_extra_info("peercert") or {}
    return next((str(value) for part in shown.get("subject", ()) for name, value in part if name == "commonName"), "")
