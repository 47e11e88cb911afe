"""The routes of the admin port. All of them only read."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import msgspec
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

SERIES_PATH = "/series"  # a worker's metrics, for its supervisor


def make_admin_app(tokens: BearerTokens, limiter: ConnectionLimiter, name: Callable[[], str]) -> web.Application:
    """Return an application without routes that checks the operator's token and names the gateway."""

    @web.middleware
    async def authorize(request: web.Request, handler: Handler) -> web.StreamResponse:
        if why := tokens.refusal(request.headers):
            raise ClientError(ErrorType.UNAUTHORIZED, why)
        limiter.request_received(request.protocol)
        request[VIEWER] = tokens.is_viewers(request.headers)
        return await handler(request)

    async def sign(request: web.Request, response: web.StreamResponse) -> None:
        response.headers["x-infctl-gateway"] = name()

    app = web.Application(middlewares=[typed_errors, authorize], client_max_size=1024)
    app.on_response_prepare.append(sign)
    return app


@dataclass(eq=False)
class AdminRoutes:
    """`limiter` is that of this port."""

    status: GatewayStatus
    collector: GatewayMetricsCollector
    stream_routes: StreamRoutes
    tokens: BearerTokens
    limiter: ConnectionLimiter

    def app(self) -> web.Application:
        app = make_admin_app(self.tokens, self.limiter, lambda: self.status.context.name)
        if self.status.context.worker_of:
            app.router.add_get(SERIES_PATH, self._list_series)
        app.router.add_get("/v1/launches", self._launches)
        app.router.add_get("/v1/streams", self._streams)
        app.router.add_get("/v1/streams/{id}", self.stream_routes.show, allow_head=False)
        app.router.add_get("/v1/streams/{id}/follow", self.stream_routes.follow, allow_head=False)
        app.router.add_get("/v1/status", self._status)
        app.router.add_get("/metrics", self._metrics)
        return app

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

    async def _list_series(self, request: web.Request) -> web.Response:
        series = {metric.name: list(rows.items()) for metric, rows in self.collector.read()}
        body = msgspec.json.encode(series, enc_hook=lambda histogram: (histogram.counts, histogram.total))
        return web.Response(body=body, content_type="application/json")
