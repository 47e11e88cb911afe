"""The admin port of a gateway with several workers: it asks them all, and answers as one gateway.

Invariant: no counter in `/metrics` falls because a worker has died or is slow.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl.store.gateway_workers import merge_stats
from infctl_daemon.gateway.admin.routes import SERIES_PATH, make_admin_app
from infctl_daemon.gateway.admin.stream_routes import ACTOR_HEADER, READER
from infctl_daemon.gateway.errors import ClientError, json_response
from infctl_daemon.gateway.workers.merged_metrics import MergedMetrics
from infctl_daemon.gateway.workers.messages import Stage
from infctl_daemon.gateway.workers.process import WorkerProcess
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.exposition import metrics_response
from infctl_daemon.runtime.read_access import ReadAccess

ANSWER_SECONDS = 4.0  # long enough for an overloaded worker, and within a scrape's usual 10 s
FAILURES = (aiohttp.ClientError, TimeoutError)


@dataclass(eq=False)
class MergedAdmin:
    name: str
    workers: Mapping[int, WorkerProcess]
    access: ReadAccess
    limiter: ConnectionLimiter
    restarts: int = 0
    _metrics: MergedMetrics = field(default_factory=MergedMetrics)
    _scraping: asyncio.Lock = field(default_factory=asyncio.Lock)

    def app(self) -> web.Application:
        app = make_admin_app(self.access, self.limiter, lambda: self.name)
        app.router.add_get("/v1/launches", self._merge_launches)
        app.router.add_get("/v1/streams", self._list_streams)
        app.router.add_get("/v1/streams/{id}", self._relay, allow_head=False)
        app.router.add_get("/v1/streams/{id}/follow", self._relay, allow_head=False)
        app.router.add_get("/v1/status", self._merge_status)
        app.router.add_get("/metrics", self._merge_metrics)
        return app

    async def _ask_all(self, request: web.Request, path: str) -> dict[WorkerProcess, Any]:
        """Return the JSON of each worker that answers in time; None if it has no such thing."""
        answers: dict[WorkerProcess, Any] = {}

        async def ask(worker: WorkerProcess) -> None:
            with contextlib.suppress(*FAILURES):
                async with asyncio.timeout(ANSWER_SECONDS), await _get(worker, request, path) as response:
                    answers[worker] = msgspec.json.decode(await response.read()) if response.ok else None

        await asyncio.gather(*(ask(worker) for worker in self.workers.values() if worker.report.stage >= Stage.OPEN))
        return answers

    async def _collect(self, request: web.Request, path: str) -> dict[WorkerProcess, Any]:
        """As `_ask_all`, but raises ClientError if no worker answers."""
        if answers := await self._ask_all(request, path):
            return answers
        raise self._unavailable_error()

    def _unavailable_error(self) -> ClientError:
        return ClientError(ErrorType.UNAVAILABLE, f"the workers of gateway/{self.name} did not respond; try again")

    async def _merge_launches(self, request: web.Request) -> web.Response:
        return json_response(merge_stats((await self._collect(request, request.path)).values()))

    async def _list_streams(self, request: web.Request) -> web.Response:
        streams: dict[str, Any] = {}
        for answer in (await self._collect(request, request.rel_url.raw_path_qs)).values():
            streams.update(answer or {})
        return json_response(streams)

    async def _merge_status(self, request: web.Request) -> web.Response:
        answers = await self._collect(request, request.path)
        workers = {
            status["gateway"]: {"pid": worker.process.pid, "streams": status["streams"]}
            for worker, status in answers.items()
            if status
        }
        return json_response({**merge_stats(answers.values()), "gateway": self.name, "workers": workers})

    async def _merge_metrics(self, request: web.Request) -> web.Response:
        async with self._scraping:  # or an older reading could replace a newer one
            answers = await self._ask_all(request, SERIES_PATH)
            readings = {worker.process.pid: series for worker, series in answers.items() if series}
            self._metrics.update(readings, live={worker.process.pid for worker in self.workers.values()})
            return await metrics_response(request, self._metrics.read(self.name, len(readings), self.restarts))

    async def _relay(self, request: web.Request) -> web.StreamResponse:
        """Relay the response of the stream's latest owner, or any worker's error."""
        answers = await self._collect(request, request.rel_url.raw_path.removesuffix("/follow"))
        owner = max(answers, key=lambda worker: _term_of(answers[worker]))
        response = web.StreamResponse()
        with contextlib.suppress(*FAILURES):  # a hung worker is killed, which ends the wait
            async with await _get(owner, request, request.rel_url.raw_path_qs) as answer:
                response.set_status(answer.status)
                response.content_type = answer.content_type
                await response.prepare(request)
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
        if not response.prepared:
            raise self._unavailable_error()
        return response


async def _get(worker: WorkerProcess, request: web.Request, path: str) -> aiohttp.ClientResponse:
    """Ask a worker for a caller who has been checked. Raises FAILURES."""
    if worker.admin.closed:
        raise aiohttp.ServerDisconnectedError
    return await worker.admin.get(path, headers={ACTOR_HEADER: request[READER]})


def _term_of(answer: dict[str, Any] | None) -> int:
    return max(int(stream["term"]) for stream in answer["streams"]) if answer else -1
