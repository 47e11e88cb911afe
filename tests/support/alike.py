"""A gateway's port in this process, and an engine that answers with the prompt: for requests that are alike."""

from __future__ import annotations

import asyncio
import hashlib
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from infctl.config.access import Access
from infctl.domain.api_key import ApiKey
from infctl.ports.tls import TlsFiles
from infctl_daemon.gateway.connections import ClientRunner
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.engine_request import address
from infctl_daemon.gateway.gate import Gate
from infctl_daemon.gateway.http import client_app, shortcut
from infctl_daemon.gateway.site import open_port
from infctl_daemon.runtime import log
from tests.support.one_core import one_core
from tests.unit.test_detok import TOKENIZER
from tests.unit.test_metrics import endpoint

KEY = ApiKey("amy", hashlib.sha256(b"k").digest())
SHOWN = "authorization: Bearer k\r\n"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def post(body: str = '{"input_ids": [1, 2]}', headers: str = SHOWN, path: str = "/generate") -> bytes:
    return f"POST {path} HTTP/1.1\r\nhost: h\r\n{headers}Content-Length: {len(body.encode())}\r\n\r\n{body}".encode()


class CountingGate(Gate):
    examined = 0

    def _let_in(self, request: web.Request) -> None:
        self.examined += 1
        super()._let_in(request)


class Scene:
    """`heard` and `aborted` are what the engine was sent; it answers while `speaks` is set."""

    core: Core
    gate: CountingGate
    runner: ClientRunner
    at: tuple[str, int]

    def __init__(self) -> None:
        self.heard: list[dict[str, Any]] = []
        self.aborted: list[str] = []
        self.speaks = asyncio.Event()
        self.speaks.set()
        self.connections: list[Connection] = []

    async def generate(self, request: web.Request) -> web.Response:
        self.heard.append(body := await request.json())
        await self.speaks.wait()
        said = {"output_ids": body["input_ids"], "meta_info": {"finish_reason": {"type": "length"}}}
        return web.Response(text=f"data: {json.dumps(said)}\n\ndata: [DONE]\n\n")

    async def abort(self, request: web.Request) -> web.Response:
        self.aborted.append((await request.json())["rid"])
        return web.Response()

    async def connect(self, tls: ssl.SSLContext | None = None) -> Connection:
        """One that is closed with the scene."""
        self.connections.append(await asyncio.open_connection(*self.at, ssl=tls))
        return self.connections[-1]

    async def ask(self, data: bytes, connection: Connection | None = None) -> tuple[int, Any]:
        """Status and body of the next answer, which is no stream."""
        reader, writer = connection or await self.connect()
        writer.write(data)
        async with asyncio.timeout(20):
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        if connection is None:
            writer.close()
        return int(head.split()[1]), json.loads(body)

    @property
    def head_starts(self) -> tuple[int, int]:
        return self.core.counters["head_starts_taken"], self.core.counters["head_starts_recalled"]

    async def warm(self, data: bytes = post()) -> None:
        """Until there is a precedent for `data`, and one request has followed it."""
        for _ in range(3):
            reader, writer = await self.connect()
            writer.write(data)
            async with asyncio.timeout(20):
                assert (await reader.readuntil(b"output_ids")).startswith(b"HTTP/1.1 200")
            writer.close()
        assert self.gate.examined == 2


@asynccontextmanager
async def scene_in(folder: Path, tls: TlsFiles | None = None, **options: Any) -> AsyncIterator[Scene]:
    """`options` are aiohttp's, for the connections of clients."""
    scene, engine, keys = Scene(), web.Application(), folder / "keys.yaml"
    engine.add_routes([web.post("/generate", scene.generate), web.post("/abort_request", scene.abort)])
    keys.write_text(f"keys: [{{name: amy, sha256: {KEY.digest.hex()}}}]")
    async with one_core(engine, endpoint("a"), TOKENIZER) as core:
        gate = CountingGate(Access(keys_file=keys, tls=tls), log.get("test"), core.counters)
        core.precedents.keys = gate.keyring.edition
        app, known = client_app(core, gate, 1 << 20, 15.0), shortcut(core, gate, 15.0)
        runner = ClientRunner(app, shortcut=known, handler_cancellation=True, shutdown_timeout=0.2, **options)
        scene.core, scene.gate, scene.runner = core, gate, runner
        scene.at = address(await open_port(runner, ("127.0.0.1", 0), "--listen", gate.door, gate.tls))
        try:
            yield scene
        finally:
            scene.speaks.set()
            for _, writer in scene.connections:
                writer.close()
            await runner.cleanup()
