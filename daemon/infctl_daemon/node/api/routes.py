"""Routes of the read-only API. Each is a GET without a body, with a deadline and typed errors."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.adapters import host_files
from infctl.domain.ids import is_launch_id
from infctl.store.stamp import text_of
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.node.api.errors import ApiError, invalid, json_response, not_found, unauthorized
from infctl_daemon.node.api.incidents import IncidentRoutes
from infctl_daemon.node.api.logs import LogRoutes
from infctl_daemon.node.api.node_status import NodeReporter
from infctl_daemon.node.launch.exit_record import digest as digest_of
from infctl_daemon.runtime.bearer import bearer, matches_digest
from infctl_daemon.runtime.engine_metrics import EngineMetrics
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.read_access import ReadAccess, Role

DEADLINE = 10.0
MAX_KV_POLLS = 64  # that may wait at once; they must leave connections for the other routes
LAUNCH_PATH = "/v1/groups/{group}/launches/{launch}"


class ReadApiRoutes:
    """`on_request` is called with each connection that sends a request."""

    def __init__(
        self, reporter: NodeReporter, access: ReadAccess, log: Logger, on_request: Callable[[Any], None]
    ) -> None:
        self._reporter = reporter
        self._access = access
        self._log = log
        self._logs = LogRoutes(reporter)
        self._incidents = IncidentRoutes(reporter)
        self._engine_metrics = EngineMetrics(reporter.list_metrics_sources)
        self._on_request = on_request
        self._kv_polls = 0
        self._bundle_lock = asyncio.Lock()  # a slow journal must leave a thread for the other routes

    def gateway_app(self) -> web.Application:
        """Build an application with only the routes that take a launch's engine key."""
        app = web.Application(middlewares=[self._guard], client_max_size=1024)
        app.router.add_get(f"{LAUNCH_PATH}/serving", self.serving)
        app.router.add_get(f"{LAUNCH_PATH}/kv", self.kv)
        app.router.add_get(f"{LAUNCH_PATH}/published", self.published)
        app.router.add_get("/v1/tokenizers/{digest}", self.tokenizer)
        app.on_response_prepare.append(self._add_node_header)
        return app

    def app(self) -> web.Application:
        """Build an application with every route."""
        app = self.gateway_app()
        app.router.add_get("/health", self.health)
        app.router.add_get("/ready", self.ready)
        protected: dict[str, Handler] = {
            "/v1/status": self.status,
            "/v1/groups/{group}/launches": self.launches,
            "/metrics": self.metrics,
            "/v1/targets": self.targets,
            "/v1/host-bundle": self.bundle,
            "/v1/gpus": self.gpus,
            "/v1/incidents": self._incidents.index,
            "/v1/incidents/{incident}": self._incidents.details,
            "/v1/incidents/{incident}/bundle": self._incidents.bundle,
            f"{LAUNCH_PATH}/log": self.log,
        }
        for path, handler in protected.items():
            app.router.add_get(path, self._protect(handler))
        return app

    async def _add_node_header(self, request: web.Request, response: web.StreamResponse) -> None:
        """Name this node in the response, in case a client reached the wrong host's loopback."""
        response.headers["x-infctl-node"] = self._reporter.node

    def _protect(self, handler: Handler) -> Handler:
        async def check_caller(request: web.Request) -> web.StreamResponse:
            if refusal := self._access.refusal(request):
                raise unauthorized(refusal)
            with self._access.cut_when_revoked(request):
                return await handler(request)

        return check_caller

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self._on_request(request.protocol)
        try:
            if request.can_read_body:
                raise ApiError(413, "invalid_request", "this API takes no body")
            # log and bundle handlers take longer, and have their own deadlines
            async with asyncio.timeout(None if request.path.endswith(("/log", "bundle")) else DEADLINE):
                return await handler(request)
        except ApiError as error:
            return error.response()
        except web.HTTPException as error:
            api_error = ApiError(error.status, "invalid_request", error.reason, code=_error_code(error.status))
            response = api_error.response()
            if error.status == 405:
                response.headers["allow"] = "GET, HEAD"
            return response
        except TimeoutError:
            return ApiError(503, "unavailable", f"request timed out after {DEADLINE:g} s").response()
        except ConnectionError:
            raise
        except Exception:
            self._log.exception("the read API failed", path=request.path)
            return ApiError(500, "internal", "internal error; see the daemon's log").response()

    async def health(self, request: web.Request) -> web.Response:
        """Return 200 while the event loop is running."""
        return json_response({"status": "ok"})

    async def ready(self, request: web.Request) -> web.Response:
        """Return 200 once the store has been read, as long as GPU monitoring works. A later store outage is ignored."""
        missing = [] if self._reporter.listed() else ["the store has not been read yet"]
        if self._reporter.gpus is not None and (trouble := self._reporter.gpus.trouble):
            missing.append(trouble)
        if missing:
            return json_response({"status": "waiting", "missing": missing}, 503)
        return json_response({"status": "ok"})

    async def status(self, request: web.Request) -> web.Response:
        return json_response(self._reporter.status())

    async def metrics(self, request: web.Request) -> web.Response:
        return await self._engine_metrics.respond(request, self._reporter.collect_metrics())

    async def targets(self, request: web.Request) -> web.Response:
        return json_response(self._reporter.list_targets())

    async def bundle(self, request: web.Request) -> web.Response:
        """Return the host's redacted settings and journals, which otherwise only root can read."""
        if not await self._reporter.in_thread(host_files.list_settings):
            return json_response(host_files.HostFiles())
        if self._access.identify(request).role is not Role.OPERATOR:
            raise ApiError(403, "unauthorized", "only an operator can read journals and settings")
        async with self._bundle_lock:
            return json_response(await self._reporter.in_thread(host_files.read_host_files))

    async def gpus(self, request: web.Request) -> web.Response:
        """Return the latest sample and the workers on each GPU. `gpus` is empty without a sample."""
        watch = self._reporter.gpus
        sample = watch.sample if watch is not None else None
        if watch is None or sample is None:
            return json_response(
                {"node": self._reporter.node, "driver": "", "sampled_at": "", "age_s": None, "gpus": []}
            )
        workers: dict[str, list[dict[str, Any]]] = {}
        for assignment in watch.uses():
            worker = {
                "group": assignment.group,
                "launch": assignment.launch,
                "rank": assignment.rank,
                "pid": assignment.pid,
            }
            workers.setdefault(assignment.pci, []).append(worker)
        return json_response(
            {
                "node": self._reporter.node,
                "driver": sample.driver,
                "sampled_at": text_of(sample.at * 1000.0),
                "age_s": round(watch.sample_age, 3),
                "error": sample.error,
                "error_text": sample.error_text,
                "gpus": [{**dataclasses.asdict(gpu), "workers": workers.get(gpu.pci, [])} for gpu in sample.gpus],
            }
        )

    async def launches(self, request: web.Request) -> web.Response:
        group = request.match_info["group"]
        return json_response({"group": group, "launches": await self._reporter.launches(group)})

    async def log(self, request: web.Request) -> web.StreamResponse:
        group, launch = self._launch_of(request)
        if launch not in {record["launch"] for record in await self._reporter.launches(group)}:
            raise not_found(f"launch {launch} not found; only the last ten of a group are kept")
        return await self._logs.respond(request, group, launch)

    async def serving(self, request: web.Request) -> web.Response:
        """Report whether a launch is serving here. Requires that launch's engine key."""
        return json_response(await self._reporter.serving(*await self._authenticate(request)))

    async def kv(self, request: web.Request) -> web.Response:
        """Send a launch's block hashes, waiting for a change if there is none. Requires that launch's engine key."""
        _, launch = await self._authenticate(request)
        launches = self._reporter.current_launches()
        feed = next((owned.kv_feed for owned in launches if owned.name == launch and not owned.ending), None)
        if feed is None:
            raise not_found(f"launch {launch} has ended, or publishes no KV events to this daemon")
        try:
            after = int(request.query.get("after", "0"))
        except ValueError:
            raise invalid("after must be a sequence number", "after") from None
        may_wait = self._kv_polls < MAX_KV_POLLS
        self._kv_polls += 1
        try:
            response = json_response(await feed.read(request.query.get("feed", ""), after, wait=may_wait))
        finally:
            self._kv_polls -= 1
        if not may_wait:
            response.force_close()
        return response

    async def published(self, request: web.Request) -> web.Response:
        """Report how long a launch took to publish its newest prompts. Requires that launch's engine key."""
        _, launch = await self._authenticate(request)
        return json_response(await self._reporter.published(launch))

    async def _authenticate(self, request: web.Request) -> tuple[str, str]:
        """Return the request's group and launch, if it has that launch's key. Raises ApiError."""
        group, launch = self._launch_of(request)
        digest = await self._reporter.key_digest(group, launch)
        if not digest:
            raise not_found(f"launch {launch} not found on this node")
        if not matches_digest(bearer(request.headers), digest):
            raise unauthorized("invalid key for this launch")
        return group, launch

    async def tokenizer(self, request: web.Request) -> web.StreamResponse:
        """Send the tokenizer.json of the launch whose engine key is presented."""
        key = bearer(request.headers)
        launches = self._reporter.current_launches()
        launch = next((owned for owned in launches if matches_digest(key, digest_of(owned.api_key))), None)
        if launch is None:
            raise unauthorized("the key matches no launch on this node")
        model = launch.model
        digest = request.match_info["digest"]
        if model is None or model.tokenizer_digest != digest:
            raise not_found(f"launch {launch.name} uses a different tokenizer")
        with contextlib.suppress(OSError):
            if await self._reporter.in_thread(file_digest, Path(model.tokenizer)) == digest:
                return web.FileResponse(model.tokenizer, headers={"content-type": "application/json"})
        raise not_found(f"{model.tokenizer} was changed or removed after the launch started")

    @staticmethod
    def _launch_of(request: web.Request) -> tuple[str, str]:
        group = request.match_info["group"]
        launch = request.match_info["launch"]
        if not is_launch_id(launch, group):
            raise not_found(f"{launch[:80]!r} is not a launch of group {group[:80]!r}")
        return group, launch


def _error_code(status: int) -> str:
    return {404: "not_found", 405: "method_not_allowed"}.get(status, "invalid_request")
