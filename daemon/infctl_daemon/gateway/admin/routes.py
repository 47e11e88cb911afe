"""The routes of the admin port. All of them only read."""

from __future__ import annotations

from dataclasses import dataclass

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.admin.metrics_collector import GatewayMetricsCollector
from infctl_daemon.gateway.admin.status import GatewayStatus
from infctl_daemon.gateway.admin.stream_routes import VIEWER, StreamRoutes
from infctl_daemon.gateway.errors import ClientError, json_response, typed_errors
from infctl_daemon.runtime.bearer import BearerTokens
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.exposition import metrics_response


@dataclass(eq=False)
class AdminRoutes:
    """`limiter` is that of this port."""

    status: GatewayStatus
    collector: GatewayMetricsCollector
    stream_routes: StreamRoutes
    tokens: BearerTokens
    limiter: ConnectionLimiter

    def app(self) -> web.Application:
        app = web.Application(middlewares=[typed_errors, self._authorize], client_max_size=1024)
        app.on_response_prepare.append(self._sign)
        app.router.add_get("/v1/launches", self._launches)
        app.router.add_get("/v1/streams", self._streams)
        app.router.add_get("/v1/streams/{id}", self.stream_routes.show, allow_head=False)
        app.router.add_get("/v1/streams/{id}/follow", self.stream_routes.follow, allow_head=False)
        app.router.add_get("/v1/status", self._status)
        app.router.add_get("/metrics", self._metrics)
        return app

    @web.middleware
    async def _authorize(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if why := self.tokens.refusal(request.headers):
            raise ClientError(ErrorType.UNAUTHORIZED, why)
        self.limiter.request_received(request.protocol)
        request[VIEWER] = self.tokens.is_viewers(request.headers)
        return await handler(request)

    async def _sign(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers["x-infctl-gateway"] = self.status.context.name

    async def _launches(self, request: web.Request) -> web.Response:
        """Return the number of attempts ever sent and still running, by launch."""
        table = self.status.table
        return json_response(
            {
                launch: {"dispatched": count, "last_dispatch_at_ms": at, "running": table.load.get(launch, 0)}
                for launch, (count, at) in table.dispatched.items()
            }
        )

    async def _streams(self, request: web.Request) -> web.Response:
        """List the running streams, or those that `ids` names, without their content."""
        streams = self.status.registry.streams
        if (ids := request.query.get("ids")) is not None:
            streams = {i: streams[i] for i in ids.split(",") if i in streams}
        return json_response(
            {
                stream_id: {
                    "state": s.state.phase.value,
                    "term": s.state.epoch.term,
                    "attempt": s.state.epoch.attempt,
                    "group": s.placement.group,
                    "launch": s.placement.launch,
                    "committed": s.state.committed,
                    "migrations": s.state.migrations,
                }
                for stream_id, s in streams.items()
            }
        )

    async def _status(self, request: web.Request) -> web.Response:
        return json_response(self.status.document())

    async def _metrics(self, request: web.Request) -> web.Response:
        return await metrics_response(request, self.collector.read())
