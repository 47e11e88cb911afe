"""The routes of the admin port. All of them only read."""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.admin.metrics_collector import GatewayMetricsCollector
from infctl_daemon.gateway.admin.status import GatewayStatus
from infctl_daemon.gateway.admin.stream_routes import READER, StreamRoutes, asks_for_content, reported_reader
from infctl_daemon.gateway.errors import ClientError, json_response, typed_errors
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.exposition import metrics_response
from infctl_daemon.runtime.read_access import ReadAccess, Role

SERIES_PATH = "/series"  # a worker's metrics, for its supervisor


def make_admin_app(access: ReadAccess, limiter: ConnectionLimiter, name: Callable[[], str]) -> web.Application:
    """Return an application without routes that checks the caller and names the gateway."""

    @web.middleware
    async def authorize(request: web.Request, handler: Handler) -> web.StreamResponse:
        if refusal := access.refusal(request):
            raise ClientError(ErrorType.UNAUTHORIZED, refusal)
        limiter.request_received(request.protocol)
        caller = access.identify(request)
        if caller.role is Role.VIEWER and asks_for_content(request):
            raise ClientError(ErrorType.UNAUTHORIZED, "a viewer cannot read prompts or output", status=403)
        request[READER] = caller.subject or reported_reader(request)
        with access.cut_when_revoked(request):
            return await handler(request)

    async def add_gateway_header(request: web.Request, response: web.StreamResponse) -> None:
        response.headers["x-infctl-gateway"] = name()

    app = web.Application(middlewares=[typed_errors, authorize], client_max_size=1024)
    app.on_response_prepare.append(add_gateway_header)
    return app


@dataclass(eq=False)
class AdminRoutes:
    """`limiter` is that of this port."""

    status: GatewayStatus
    collector: GatewayMetricsCollector
    stream_routes: StreamRoutes
    access: ReadAccess
    limiter: ConnectionLimiter

    def app(self) -> web.Application:
        app = make_admin_app(self.access, self.limiter, lambda: self.status.context.name)
        if self.status.context.worker_of:
            app.router.add_get(SERIES_PATH, self._list_series)
        app.router.add_get("/v1/launches", self._list_launches)
        app.router.add_get("/v1/streams", self._list_streams)
        app.router.add_get("/v1/streams/{id}", self.stream_routes.show, allow_head=False)
        app.router.add_get("/v1/streams/{id}/follow", self.stream_routes.follow, allow_head=False)
        app.router.add_get("/v1/status", self._get_status)
        app.router.add_get("/metrics", self._get_metrics)
        return app

    async def _list_launches(self, request: web.Request) -> web.Response:
        """Return the number of attempts ever sent and still running, by launch."""
        table = self.status.table
        return json_response(
            {
                launch: {
                    "dispatched": count,
                    "last_dispatch_at_ms": last_ms,
                    "running": len(self.status.registry.attempts_on(launch)),
                }
                for launch, (count, last_ms) in table.dispatched.items()
            }
        )

    async def _list_streams(self, request: web.Request) -> web.Response:
        """List the running streams, or those that `ids` names, without their content."""
        streams = self.status.registry.streams
        if (ids := request.query.get("ids")) is not None:
            streams = {stream_id: streams[stream_id] for stream_id in ids.split(",") if stream_id in streams}
        return json_response(
            {
                stream_id: {
                    "state": stream.state.phase.value,
                    "term": stream.state.epoch.term,
                    "attempt": stream.state.epoch.attempt,
                    "group": stream.placement.group,
                    "launch": stream.placement.launch,
                    "committed": stream.state.committed,
                    "migrations": stream.state.migrations,
                }
                for stream_id, stream in streams.items()
            }
        )

    async def _get_status(self, request: web.Request) -> web.Response:
        return json_response(self.status.document())

    async def _get_metrics(self, request: web.Request) -> web.Response:
        return await metrics_response(request, self.collector.read())

    async def _list_series(self, request: web.Request) -> web.Response:
        series = {metric.name: list(rows.items()) for metric, rows in self.collector.read()}
        body = msgspec.json.encode(series, enc_hook=lambda histogram: (histogram.counts, histogram.total))
        return web.Response(body=body, content_type="application/json")
