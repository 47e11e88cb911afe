"""SGLang's routes for operators, which reach every group: metrics, flushing caches and profiling."""

import asyncio
import math
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import aiohttp
import msgspec
import structlog
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.auth.middleware import AuthMiddleware
from infctl_daemon.gateway.auth.principal import ANYONE, principal_of
from infctl_daemon.gateway.auth.rate_limit import rate_limiter_of
from infctl_daemon.gateway.errors import ClientError, engine_message, invalid, json_response
from infctl_daemon.gateway.resume.abort import Aborter
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.abort import Abort
from infctl_daemon.gateway.upstream.connection import TLS_TIMEOUT
from infctl_daemon.runtime.engine_metrics import EngineMetrics, Source

log = structlog.get_logger()
IDLE_WAIT = 5.0  # SGLang flushes only when idle, and a canary may be running although no client's request is
STEP_TIMEOUT = 30.0  # a scheduler reads the request between two steps, which may be long prefills
TIMEOUT = 600.0  # writing a large trace takes minutes; SGLang's benchmarks wait as long
_EXPERT_PATHS = [f"/{action}_expert_distribution_record" for action in ("start", "stop", "dump")]
_RECORDS_EXPERTS = re.compile(rb'"expert_distribution_recorder_mode": ?"')

Answer = tuple[int, bytes]
ParseBody = Callable[[web.Request, Callable[[bytes], Any]], Awaitable[Any]]


class OperatorRoutes:
    def __init__(
        self, table: RoutingTable, http: aiohttp.ClientSession, auth: AuthMiddleware, aborter: Aborter
    ) -> None:
        self._table = table
        self._http = http
        self._auth = auth
        self._aborter = aborter
        self._metrics = EngineMetrics(self._list_sources)

    def add_to(self, router: web.UrlDispatcher, parse: ParseBody) -> None:
        router.add_get("/metrics", self.metrics)
        router.add_post("/abort_request", partial(self.abort, parse))
        router.add_post("/hicache/storage-backend/clear", self.clear_storage)
        for method in ("GET", "POST"):
            router.add_route(method, "/flush_cache", self.flush_cache)
            router.add_route(method, "/clear_hicache_storage_backend", self.clear_storage)
            router.add_route(method, "/start_profile", partial(self.start_profile, parse))
            router.add_route(method, "/stop_profile", self.stop_profile)
            for path in _EXPERT_PATHS:
                router.add_route(method, path, partial(self.record_experts, path))

    async def metrics(self, request: web.Request) -> web.Response:
        if self._auth.access.closed and not self._auth.access.public_metrics:
            self._check_operator(request, "publicMetrics")
        return await self._metrics.respond(request)

    async def abort(self, parse: ParseBody, request: web.Request) -> web.Response:
        """A client may abort its own requests, and an operator anyone's. All anonymous clients count as one."""
        abort: Abort = await parse(request, partial(_decode, Abort))
        principal = principal_of(request)
        if abort.abort_all and principal == ANYONE:
            self._check_operator(request)
        return json_response({"aborted": await self._aborter.abort(abort, principal)})

    async def flush_cache(self, request: web.Request) -> web.Response:
        records = self._select(request)
        wait = _read_idle_wait(request)

        async def flush(record: EndpointRecord) -> Answer:
            began = self._table.now()
            status, body = await self._post(f"/flush_cache?timeout={wait:f}", record, timeout=wait + STEP_TIMEOUT)
            if status == 200:
                for replica in self._table.prefixes.get(record.launch, ()):
                    replica.cache.replace((), began, complete=True)
            return status, body

        return await _send_to_all(request, records, flush)

    async def clear_storage(self, request: web.Request) -> web.Response:
        records = self._select(request)
        for record in records:
            if record.kv_identity:  # its engine would report success and delete nothing
                raise invalid(f"{record.group} uses infctl's KV store; use `infctl kv gc {record.pool} --all`")
        return await _send_to_all(request, records, partial(self._post, "/hicache/storage-backend/clear"))

    async def start_profile(self, parse: ParseBody, request: web.Request) -> web.Response:
        """The id, and so each file's name, gets the group's name, because groups may share the output folder."""
        records = self._select(request)
        body = await parse(request, partial(_decode, dict[str, Any] | None)) or {}
        profile_id = body.get("profile_id") or time.time()

        async def start(record: EndpointRecord) -> Answer:
            return await self._post("/start_profile", record, body | {"profile_id": f"{profile_id}-{record.group}"})

        return await _send_to_all(request, records, start)

    async def stop_profile(self, request: web.Request) -> web.Response:
        return await _send_to_all(request, self._select(request), partial(self._post, "/stop_profile"))

    async def record_experts(self, path: str, request: web.Request) -> web.Response:
        """Ask for the settings first: without a recorder, these routes raise in the scheduler of every group."""

        async def send(record: EndpointRecord) -> Answer:
            status, settings = await self._get("/server_info", record)
            if status != 200:
                return status, settings
            if not _RECORDS_EXPERTS.search(settings):
                return 400, b"it needs --expert-distribution-recorder-mode"
            return await self._post(path, record)

        return await _send_to_all(request, self._select(request), send)

    def _check_operator(self, request: web.Request, setting: str = "openOperatorRoutes") -> None:
        if not principal_of(request).operator and not self._auth.opens_operator_routes():
            message = f"this request is for operators; send an operator's key, or set the gateway's {setting}"
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="operator_only", status=403)

    def _select(self, request: web.Request) -> list[EndpointRecord]:
        """Return the groups that an operator's request is for. Raises ClientError."""
        self._check_operator(request)
        limits = rate_limiter_of(request).limits
        records = [record for record in self._list_running() if limits.allows(record.model)]
        if not records:
            raise ClientError(ErrorType.UNAVAILABLE, "no group is running; see `infctl get groups`")
        for param in ("model", "group"):
            if (name := request.query.get(param)) is not None:
                records = [record for record in records if getattr(record, param) == name]
                if not records:
                    raise invalid(f"no running group matches {param}={name[:200]!r}; see `infctl get groups`", param)
        return records

    def _list_running(self) -> list[EndpointRecord]:
        """Include the groups that routing avoids, so that none is skipped in silence."""
        records = []
        for record in sorted(self._table.records(), key=lambda record: record.group):
            health = self._table.health_of(record.launch)
            if health.fault is None and not health.has_ended:
                records.append(record)
        return records

    def _list_sources(self) -> list[Source]:
        return [
            Source(record.group, record.launch, partial(self._get, "/metrics", record))
            for record in self._list_running()
        ]

    async def _get(self, path: str, record: EndpointRecord) -> Answer:
        return await self._send("GET", record.url + path, self._table.api_key(record.launch), None, STEP_TIMEOUT)

    async def _post(self, path: str, record: EndpointRecord, body: object = None, timeout: float = TIMEOUT) -> Answer:
        return await self._send("POST", record.url + path, self._table.admin_key(record.launch), body, timeout)

    async def _send(self, method: str, url: str, key: str, body: object, timeout: float) -> Answer:
        # SGLang closes the connection after a 500 without saying so, which would fail the next request
        headers = {"authorization": f"Bearer {key}", "connection": "close"}
        limit = aiohttp.ClientTimeout(total=timeout, sock_connect=TLS_TIMEOUT)
        try:
            async with self._http.request(method, url, json=body, headers=headers, timeout=limit) as response:
                return response.status, await response.read()
        except (aiohttp.ClientError, OSError) as error:
            return 503, f"no answer ({type(error).__name__})".encode()


async def _send_to_all(
    request: web.Request, records: list[EndpointRecord], send: Callable[[EndpointRecord], Awaitable[Answer]]
) -> web.Response:
    """Return the first group's answer if all succeed. Raises a ClientError that names those that did not."""
    log.info("operator.request", path=request.path, by=principal_of(request).name, groups=len(records))
    answers = await asyncio.gather(*map(send, records))
    failures = [
        f"{record.group}: {engine_message(body)}"
        for record, (status, body) in zip(records, answers, strict=True)
        if status != 200
    ]
    if not failures:
        return web.Response(body=answers[0][1], content_type="text/plain")
    message = f"{request.path} failed on {len(failures)} of {len(records)} groups (see `infctl logs`): "
    is_refusal = all(status in (200, 400) for status, _ in answers)
    raise ClientError(ErrorType.INVALID_REQUEST if is_refusal else ErrorType.UNAVAILABLE, message + "; ".join(failures))


def _read_idle_wait(request: web.Request) -> float:
    try:
        wait = float(request.query.get("timeout", IDLE_WAIT))
    except ValueError:
        wait = math.nan
    if not wait >= 0:
        raise invalid("timeout must be a number of seconds, at least 0", "timeout")
    return min(wait, TIMEOUT)


def _decode(kind: Any, raw: bytes) -> Any:
    try:
        return msgspec.json.decode(raw or b"null", type=kind, strict=False)
    except (msgspec.MsgspecError, ValueError) as error:
        raise invalid(f"invalid body: {error}") from None
