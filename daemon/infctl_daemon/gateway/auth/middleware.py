"""Authenticates clients by API key or client certificate, or admits them anonymously if that is allowed.

Invariants: a request is authenticated before its body is read, and a rejection reveals nothing about other clients.
"""

import time
from collections.abc import Callable
from typing import Any

from aiohttp import web

from infctl.config.security.access import Access
from infctl.domain.api_key import ApiKey
from infctl.domain.ids import NAME
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.auth.api_keys import ApiKeyStore
from infctl_daemon.gateway.auth.principal import ANYONE, Principal, set_principal
from infctl_daemon.gateway.auth.rate_limit import UNBOUNDED, PrincipalUsage, RateLimiter, set_rate_limiter
from infctl_daemon.gateway.auth.shared_usage import SharedUsage, UsageFile
from infctl_daemon.gateway.cors import answer_preflight, is_preflight
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.runtime.bearer import bearer
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.server_tls import ServerTls, common_name

OPEN = frozenset({"/health", "/ready", "/health_generate", "/ping"})  # load balancers have no key
# reading or cancelling a response, or running its tool calls, does not count as a new request
UNCOUNTED_PATHS = ("/v1/streams/", "/v1/responses/", "/v1/tool-executions/", "/abort_request")


class AuthMiddleware:
    """`limiter` limits connections; `check` authenticates and rate-limits each request."""

    def __init__(
        self, access: Access, log: Logger, counters: dict[str, int], usage_descriptor: int | None = None
    ) -> None:
        """Count rejections by reason in `counters`. Raises ConfigError."""
        bounds = access.bounds
        self.bounds = bounds
        self.api_keys = ApiKeyStore(access.keys_file, log)
        self.tls = ServerTls(access.tls, log, "the gateway", optional=True) if access.tls else None
        self.limiter = ConnectionLimiter(
            bounds.most,
            bounds.head,
            self.tls,
            slow_client=bounds.slow_client,
            per_address=bounds.most_per_address,
        )
        self._open_paths = OPEN | {"/metrics"} if access.public_metrics else OPEN
        self.access = access
        self._usage: dict[str, PrincipalUsage] = {}
        self._usage_file = None if usage_descriptor is None else UsageFile(usage_descriptor)
        self._counters = counters

    def has_keys(self) -> bool:
        """Return False while all clients are one principal."""
        return self.access.closed and not (self.api_keys.allows_anonymous and self.api_keys.is_empty)

    def opens_operator_routes(self) -> bool:
        return self.access.open_operator_routes or self.api_keys.opens_operator_routes

    @web.middleware
    async def check(self, request: web.Request, handler: Callable[[web.Request], Any]) -> web.StreamResponse:
        self.limiter.request_received(request.protocol)
        try:
            if is_preflight(request):
                return answer_preflight(request)
            if request.path not in self._open_paths:
                self._authenticate(request)
            response: web.StreamResponse = await handler(request)
            return response
        except ClientError as error:
            if error.status in (401, 429):
                self._counters[f"refused_{error.code or error.error.value}"] += 1
            raise

    def _authenticate(self, request: web.Request) -> None:
        """Attach the principal and its rate limiter to the request. Raises ClientError (401, 429)."""
        key = self._key_of(request)
        if key is None:
            set_principal(request, ANYONE)
            set_rate_limiter(request, UNBOUNDED)
            return
        if key.expired(time.time()):
            raise ClientError(ErrorType.UNAUTHORIZED, "this API key has expired", code="key_expired")
        set_principal(request, Principal(key.name, key.operator, key.weight, key.id))
        if key.name not in self._usage:
            self._usage[key.name] = SharedUsage(self._usage_file, key.name) if self._usage_file else PrincipalUsage()
        rate_limiter = RateLimiter(key.limits, self._usage[key.name])
        set_rate_limiter(request, rate_limiter)
        if not request.path.startswith(UNCOUNTED_PATHS):
            rate_limiter.count_request()

    def _key_of(self, request: web.Request) -> ApiKey | None:
        """Return the client's entry, or None if anonymous. An unknown key counts as none: SDKs always send one."""
        sent_keys = [key for key in (bearer(request.headers), request.headers.get("x-api-key", "").strip()) if key]
        for key in sent_keys:  # Anthropic's clients may send both
            if (api_key := self.api_keys.of(key)) is not None:
                return api_key
        if self.tls is not None and (name := common_name(request)):
            if not NAME.fullmatch(name) or name == ANYONE.name:
                raise ClientError(ErrorType.UNAUTHORIZED, f"the certificate's CN {name[:80]!r} is not a valid name")
            return self.api_keys.of_certificate(name)
        if self.access.anonymous or self.api_keys.allows_anonymous or not self.access.closed:
            return None
        message = "invalid API key" if sent_keys else "an API key is required; send Authorization: Bearer KEY"
        raise ClientError(ErrorType.UNAUTHORIZED, message)
