"""The routes of the read-only API: each is a GET without a body, with a deadline, and its errors have a type."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.ids import is_launch_id
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.node.api_errors import ApiError, json_response, not_found, unauthorized
from infctl_daemon.node.api_facts import Facts
from infctl_daemon.node.api_gpus import GpuLook
from infctl_daemon.node.api_incidents import Incidents
from infctl_daemon.node.api_logs import LogReader
from infctl_daemon.node.endings import digest as digest_of
from infctl_daemon.runtime.bearer import Token, bearer, same
from infctl_daemon.runtime.exposition import metrics_response
from infctl_daemon.runtime.log import Logger

DEADLINE = 10.0
LAUNCH = "/v1/groups/{group}/launches/{launch}"


class Routes:
    """`seen` is called with each connection that has asked something."""

    def __init__(self, facts: Facts, token: Token, log: Logger, seen: Callable[[Any], None]) -> None:
        self._facts = facts
        self._token = token
        self._log = log
        self._logs = LogReader(facts)
        self._incidents = Incidents(facts)
        self._seen = seen

    def gateway_app(self) -> web.Application:
        """Build an application with only the routes that take a launch's engine key."""
        app = web.Application(middlewares=[self._guarded], client_max_size=1024)
        app.router.add_get(f"{LAUNCH}/serving", self.serving)
        app.router.add_get("/v1/tokenizers/{digest}", self.tokenizer)
        app.on_response_prepare.append(self._signed)
        return app

    def app(self) -> web.Application:
        """Build an application with every route."""
        app = self.gateway_app()
        for path, handler in (("/health", self.health), ("/ready", self.ready)):  # these need no token
            app.router.add_get(path, handler)
        for path, closed in (
            ("/v1/status", self.status), ("/v1/groups/{group}/launches", self.launches), ("/metrics", self.metrics)
        ):  # fmt: skip
            app.router.add_get(path, self._with_token(closed))
        one, saved = "/v1/incidents/{incident}", self._incidents
        told_of = (("/v1/incidents", saved.listed), (one, saved.one), (f"{one}/bundle", saved.bundle))
        for path, told in (("/v1/gpus", GpuLook(self._facts).look), *told_of):
            app.router.add_get(path, self._with_token(told))
        app.router.add_get(f"{LAUNCH}/log", self._with_token(self.log))
        return app

    async def _signed(self, request: web.Request, response: web.StreamResponse) -> None:
        """Say whose answer it is: another host's loopback may be asked by mistake."""
        response.headers["x-infctl-node"] = self._facts.node

    def _with_token(self, handler: Handler) -> Handler:
        async def checked(request: web.Request) -> web.StreamResponse:
            if why := self._token.refusal(request.headers):
                raise unauthorized(why)
            return await handler(request)

        return checked

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self._seen(request.protocol)
        try:
            if request.can_read_body:
                raise ApiError(413, "invalid_request", "this API takes no body")
            # a log or a bundle is sent inside its handler, which has deadlines of its own
            async with asyncio.timeout(None if request.path.endswith(("/log", "/bundle")) else DEADLINE):
                return await handler(request)
        except ApiError as error:
            return error.response()
        except web.HTTPException as error:
            kind = ApiError(error.status, "invalid_request", error.reason, code=_code(error.status))
            response = kind.response()
            if error.status == 405:
                response.headers["allow"] = "GET, HEAD"
            return response
        except TimeoutError:
            return ApiError(503, "unavailable", f"no answer within {DEADLINE:g} s").response()
        except ConnectionError:
            raise
        except Exception:
            self._log.exception("the read API failed", path=request.path)
            return ApiError(500, "internal", "the daemon failed; its log says how").response()

    async def health(self, request: web.Request) -> web.Response:
        """200 while the daemon's loop turns at all."""
        return json_response({"status": "ok"})

    async def ready(self, request: web.Request) -> web.Response:
        """200 once the daemon knows what it is to run, and as long as it would hear of a faulty GPU.

        A store that goes away later changes nothing.
        """
        missing = [] if self._facts.listed() else ["the store has not been read yet"]
        if self._facts.gpus is not None and (trouble := self._facts.gpus.trouble):
            missing.append(trouble)
        if missing:
            return json_response({"status": "waiting", "missing": missing}, 503)
        return json_response({"status": "ok"})

    async def status(self, request: web.Request) -> web.Response:
        return json_response(self._facts.status())

    async def metrics(self, request: web.Request) -> web.Response:
        return await metrics_response(request, self._facts.numbers())

    async def launches(self, request: web.Request) -> web.Response:
        group = request.match_info["group"]
        return json_response({"group": group, "launches": await self._facts.launches(group)})

    async def log(self, request: web.Request) -> web.StreamResponse:
        group, launch = self._launch_of(request)
        if launch not in {known["launch"] for known in await self._facts.launches(group)}:
            raise not_found(f"launch {launch} is not known here: the last ten of a group are kept")
        return await self._logs.answer(request, group, launch)

    async def serving(self, request: web.Request) -> web.Response:
        """Whether a launch serves here; asked with that launch's own key."""
        group, launch = self._launch_of(request)
        digest = await self._facts.key_digest(group, launch)
        if not digest:
            raise not_found(f"launch {launch} is not known here")
        if not same(bearer(request.headers), digest):
            raise unauthorized("the key is not that of this launch")
        return json_response(await self._facts.serving(group, launch))

    async def tokenizer(self, request: web.Request) -> web.StreamResponse:
        """Send the tokenizer.json of the launch whose engine key is presented."""
        key = bearer(request.headers)
        launch = next((one for one in self._facts.current() if same(key, digest_of(one.api_key))), None)
        if launch is None:
            raise unauthorized("the key is not that of a launch on this node")
        model, wanted = launch.model, request.match_info["digest"]
        if model is None or model.tokenizer_digest != wanted:
            raise not_found(f"launch {launch.name} has another tokenizer")
        with contextlib.suppress(OSError):
            if await self._facts.in_thread(file_digest, Path(model.tokenizer)) == wanted:
                return web.FileResponse(model.tokenizer, headers={"content-type": "application/json"})
        raise not_found(f"{model.tokenizer} was changed or removed after the launch started")

    @staticmethod
    def _launch_of(request: web.Request) -> tuple[str, str]:
        group, launch = request.match_info["group"], request.match_info["launch"]
        if not is_launch_id(launch, group):
            raise not_found(f"{launch[:80]!r} is no launch of group {group[:80]!r}")
        return group, launch


def _code(status: int) -> str:
    return {404: "not_found", 405: "method_not_allowed"}.get(status, "invalid_request")
