"""A stand-in for the Hugging Face hub on loopback: the three routes that a download uses."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from aiohttp import web

CHUNK = 10 * 2**20  # huggingface_hub writes this much at a time


def _digest(data: bytes) -> str:
    return hashlib.sha1(data).hexdigest()


class Hub:
    """Serves one repository. With a `token` it is gated. While `flowing` is clear, files leave one chunk at a time."""

    def __init__(self, repo: str) -> None:
        self.repo = repo
        self.token = ""
        self.main = ""
        self.commits: dict[str, dict[str, bytes]] = {}
        self.sent: list[str] = []
        self.requests = 0
        self.flowing = asyncio.Event()
        self.flowing.set()
        self.claimed_sizes: dict[str, int] = {}  # in the listing, by file name
        self.cuts = 0  # this many more responses break off after their first chunk
        self.keeps_alive = True  # the connections of requests for files
        self.sent_bytes = 0
        self.url = ""
        app = web.Application()
        app.router.add_get("/api/models/{owner}/{name}/revision/{ref}", self._info)
        app.router.add_get("/api/models/{owner}/{name}/tree/{ref}", self._tree)
        app.router.add_get("/{owner}/{name}/resolve/{ref}/{file:.+}", self._file)
        self.runner = web.AppRunner(app, shutdown_timeout=0.1, handler_cancellation=True)

    def push(self, folder: Path, more: Mapping[str, bytes]) -> str:
        """Commit the folder's files and `more` to main; return the commit."""
        self.main = hashlib.sha1(str(len(self.commits)).encode()).hexdigest()
        self.commits[self.main] = {**{path.name: path.read_bytes() for path in folder.iterdir()}, **more}
        return self.main

    def _commit(self, request: web.Request) -> str:
        self.requests += 1
        if "{owner}/{name}".format_map(request.match_info) != self.repo:
            raise web.HTTPUnauthorized(headers={"x-error-code": "RepoNotFound"})
        if self.token and request.headers.get("authorization") != f"Bearer {self.token}":
            raise web.HTTPUnauthorized(headers={"x-error-code": "GatedRepo"})
        commit = self.main if request.match_info["ref"] == "main" else request.match_info["ref"]
        if commit not in self.commits:
            raise web.HTTPNotFound(headers={"x-error-code": "RevisionNotFound"})
        return commit

    async def _info(self, request: web.Request) -> web.Response:
        return web.json_response({"id": self.repo, "sha": self._commit(request)})

    async def _tree(self, request: web.Request) -> web.Response:
        files = self.commits[self._commit(request)].items()
        sizes = self.claimed_sizes
        return web.json_response(
            [
                {"type": "file", "path": name, "size": sizes.get(name, len(data)), "oid": _digest(data)}
                for name, data in files
            ]
        )

    async def _file(self, request: web.Request) -> web.StreamResponse:
        commit = self._commit(request)
        name = request.match_info["file"]
        if name not in self.commits[commit]:
            raise web.HTTPNotFound(headers={"x-error-code": "EntryNotFound", "x-repo-commit": commit})
        data = self.commits[commit][name]
        response = web.StreamResponse(headers={"x-repo-commit": commit, "etag": _digest(data)})
        if offset := request.http_range.start:
            response.set_status(206)
            response.headers["content-range"] = f"bytes {offset}-{len(data) - 1}/{len(data)}"
            data = data[offset:]
        response.content_length = len(data)
        if not self.keeps_alive:
            response.force_close()
        await response.prepare(request)
        if request.method == "GET":
            self.sent.append(name)
            for start in range(0, len(data), CHUNK):
                if start:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self.flowing.wait(), 2.0)
                if start and self.cuts:
                    self.cuts -= 1
                    request.transport.close()
                    break
                self.sent_bytes += min(CHUNK, len(data) - start)
                await response.write(data[start : start + CHUNK])
        return response


@contextlib.asynccontextmanager
async def hub_serving(repo: str) -> AsyncIterator[Hub]:
    hub = Hub(repo)
    await hub.runner.setup()
    await web.TCPSite(hub.runner, "127.0.0.1", 0).start()
    hub.url = f"http://127.0.0.1:{hub.runner.addresses[0][1]}"
    try:
        yield hub
    finally:
        await hub.runner.cleanup()
