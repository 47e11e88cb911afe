"""A real gateway and etcd in front of engines that the test scripts, and that record every request they get."""

import asyncio
import contextlib
import hashlib
import io
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace
from tokenizers import Tokenizer

from infctl.ports.store import Delete
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Secret
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.engine.sim.model import render_chat, write_model
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, Cluster
from tests.support.store.etcd import BINARIES, LiveEtcd

WORD = " lease"  # every token of every answer


def write_tokenizer(folder: Path, *, reverse: bool = False, **settings: Any) -> Path:
    """Write the simulator's tokenizer. With `reverse`, its ordinary tokens get their ids in the opposite order."""
    write_model(folder)
    path = folder / "tokenizer.json"
    content = json.loads(path.read_text()) | settings
    if reverse:
        vocab = content["model"]["vocab"]
        special = len(content["added_tokens"])
        content["model"]["vocab"] = {k: v if v < special else len(vocab) + special - 1 - v for k, v in vocab.items()}
    path.write_text(json.dumps(content))
    return path


class Engine:
    """Answers with `WORD` in its own vocabulary. While `flowing` is clear, it stops after `pause_after` tokens."""

    def __init__(self, group: str, tokenizer: Path, fields: dict[str, Any]) -> None:
        self.file = tokenizer.read_bytes()
        self.tokenizer = Tokenizer.from_str(self.file.decode())
        self.tokenizer.no_truncation()
        self.tokenizer.no_padding()
        self.generated: list[dict[str, Any]] = []
        self.rendered: list[dict[str, Any]] = []
        self.flowing = asyncio.Event()
        self.rendering = asyncio.Event()
        self.reporting = asyncio.Event()
        for event in (self.flowing, self.rendering, self.reporting):
            event.set()
        self.polls = 0
        self.loads = [{"num_waiting_reqs": 1, "token_usage": 0.25}]  # by rank
        self.pause_after = 0
        self.full = False
        self.receipts = True  # it confirms a replay as the engine plugin does
        self.meta: dict[str, Any] = {}  # replaces fields of `meta_info`
        self.refuses = False
        self.fails = False
        self.error_status = 0  # of an error response to every request; with 200, the error comes in a frame
        self.downloads = 0
        self.refused_downloads = 0  # the first ones
        app = web.Application(client_max_size=2**26)
        app.router.add_post("/generate", self._generate)
        app.router.add_post("/tokenize", self._tokenize)
        app.router.add_post("/separate_reasoning", self._separate)
        app.router.add_get("/v1/loads", self._loads)
        app.router.add_get("/v1/tokenizers/{digest}", self._download)
        self.server = TestServer(app)
        record = EndpointRecord(
            group=group, pool="p", node="n", generation=1, launch=f"{group}-1", url="", model="tiny", revision="r",
            tokenizer=str(tokenizer), tokenizer_digest=hashlib.sha256(self.file).hexdigest(), context_length=4096,
            vocab_size=self.tokenizer.get_vocab_size(), max_running=8, max_queued=8,
        )  # fmt: skip
        self.record = replace(record, **fields)

    def hold(self, after: int = 0) -> None:
        self.pause_after = after
        self.flowing.clear()

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        if body["rid"].startswith("canary-"):  # of a new pair
            ids = self.tokenizer.encode(WORD).ids * body["sampling_params"]["max_new_tokens"]
            return web.json_response({"output_ids": ids})
        self.generated.append(body)
        if self.error_status == 200:
            return web.Response(text='data: {"error":{"message":"No."}}\n\n', content_type="text/event-stream")
        if self.error_status:
            return web.json_response({"error": {"message": "No."}}, status=self.error_status)
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        if self.full:
            reason = {"type": "abort", "status_code": 503, "message": "The request queue is full."}
            await response.write(_frame(body, [], reason))
            return response
        if self.refuses or self.fails:
            reason = {"type": "abort", "status_code": 500 if self.fails else 400, "message": "No."}
            await response.write(_frame(body, [], reason))
            return response
        carried = body["sampling_params"].get("custom_params", {}).get("infctl_k")
        more = self.meta | ({"infctl_ack": [carried]} if carried and self.receipts else {})
        wanted = body["sampling_params"]["max_new_tokens"]
        count = min(wanted, 20)
        token = self.tokenizer.encode(WORD).ids
        for done in range(1, count + 1):
            if done > self.pause_after:
                await self.flowing.wait()
            await response.write(_frame(body, token * done, {"type": "length"} if done == count else None, **more))
        await response.write(b"data: [DONE]\n\n")
        return response

    async def _tokenize(self, request: web.Request) -> web.Response:
        self.rendered.append(body := await request.json())
        await self.rendering.wait()
        text = render_chat(body["messages"], body.get("tools"), body.get("add_generation_prompt", True))
        return web.json_response({"tokens": self.tokenizer.encode_batch_fast([text])[0].ids})

    async def _separate(self, request: web.Request) -> web.Response:
        return web.json_response({"reasoning_text": (await request.json())["text"], "text": ""})

    async def _loads(self, request: web.Request) -> web.Response:
        self.polls += 1
        await self.reporting.wait()
        return web.json_response({"loads": [{"timestamp": time.time(), **load} for load in self.loads]})

    async def _download(self, request: web.Request) -> web.Response:
        self.downloads += 1
        allowed = request.headers["authorization"] == f"Bearer key-{self.record.launch}"
        return web.Response(body=self.file if allowed and self.downloads > self.refused_downloads else b"{}")


def _frame(body: dict[str, Any], ids: list[int], reason: dict[str, Any] | None, **more: Any) -> bytes:
    prompt = len(body["input_ids"])
    meta = {"id": body["rid"], "finish_reason": reason, "prompt_tokens": prompt, "completion_tokens": len(ids), **more}
    frame = {"text": WORD * len(ids), "output_ids": ids, "meta_info": meta}
    return b"data: %b\n\n" % json.dumps(frame, separators=(",", ":")).encode()


class Stage:
    """Publishes engines as a daemon would. `clear` removes them, so that tests can share the gateway."""

    def __init__(self, cluster: Cluster, http: aiohttp.ClientSession) -> None:
        self.cluster = cluster
        self.http = http
        self.command = [str(BIN / "infctl-gateway"), "--config", str(cluster.folder / "gateway.yaml")]
        self.plain = write_tokenizer(cluster.folder / "plain")
        self.reversed = write_tokenizer(cluster.folder / "reversed", reverse=True)
        self._engines: list[Engine] = []
        self._count = 0

    async def add(self, file: Path | None = None, *, publish: bool = True, **fields: Any) -> Engine:
        """Start an engine; `fields` go into its endpoint. Of idle groups, the one added first gets a request."""
        self._count += 1
        engine = Engine(f"g{self._count:03}", file or self.plain, fields)
        await engine.server.start_server(shutdown_timeout=0.1)
        url = str(engine.server.make_url(""))
        engine.record = replace(engine.record, url=url, read_api=url)
        self._engines.append(engine)
        if publish:
            await self.publish(engine)
        return engine

    async def publish(self, engine: Engine, **changes: Any) -> None:
        engine.record = record = replace(engine.record, **changes)
        store = self.cluster.store
        keys = self.cluster.keys
        await store.put(keys.secret(record.group), encode(Secret(launch=record.launch, api_key=f"key-{record.launch}")))
        await store.put(keys.endpoint(record.group), encode(record))
        if not changes:
            await self.cluster.ready(record.group)

    async def paired(self, count: int) -> None:
        """Wait until `count` pairs of the current engines have passed their canary."""

        def passed() -> bool:
            lines = [line for line in self.cluster.log("gateway").splitlines() if "pair.passed" in line]
            return sum(any(engine.record.launch in line for engine in self._engines) for line in lines) >= count

        await until(passed, 60, f"{count} pairs have passed their canary")

    async def kill(self, engine: Engine) -> None:
        """Write the fault notice that ends the launch."""
        group = engine.record.group
        launch = engine.record.launch
        keys = self.cluster.keys
        notice = FaultNotice(fault_id=f"f-{launch}", group=group, launch=launch, generation=1, reason="drained")
        await self.cluster.store.put(keys.fault(group, launch), encode(notice))
        await self.cluster.store.txn([], [Delete(keys.endpoint(group))])

    async def clear(self) -> None:
        while self._engines:
            engine = self._engines.pop()
            await self.kill(engine)
            engine.flowing.set()
            engine.rendering.set()
            await engine.server.close()

        async def empty() -> bool:
            return not (await self.cluster.get(self.cluster.admin + "/v1/status"))["routable"]

        await until(empty, 10, "no engine is routable")

    async def post(self, path: str, body: dict[str, Any] | bytes, **headers: str) -> tuple[int, Any]:
        data = body if isinstance(body, bytes) else json.dumps({"model": "tiny", **body}).encode()
        async with self.http.post(self.cluster.url + path, data=io.BytesIO(data), headers=headers) as answer:
            return answer.status, await answer.json()


@contextlib.asynccontextmanager
async def staged(folder: Path, config: str = "") -> AsyncIterator[Stage]:
    (folder / "gateway.yaml").write_text("limits: {stallSeconds: 30, leaseTtlSeconds: 60}\n" + config)
    etcd = await LiveEtcd(BINARIES[0], folder / "etcd").start()
    cluster = Cluster(folder, etcd, record=False)
    try:
        async with aiohttp.ClientSession() as http:
            stage = Stage(cluster, http)
            await cluster.start_gateway(stage.command)
            yield stage
    finally:
        await cluster.close()
        await etcd.close()


async def read_report(stage: Stage) -> GatewayRecord:
    return decode(GatewayRecord, (await stage.cluster.store.get(stage.cluster.keys.gateway("gw1"))).value)


async def set_state(stage: Stage, engine: Engine, state: str) -> None:
    """Publish the state, and wait until the gateway has seen it."""
    await stage.publish(engine, state=state)
    revision = (await stage.cluster.store.get(stage.cluster.keys.endpoint(engine.record.group))).mod_revision

    async def is_applied() -> bool:
        return (await read_report(stage)).endpoints_revision >= revision

    await until(is_applied, 60, "the gateway has seen it")
