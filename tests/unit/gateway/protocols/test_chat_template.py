"""Rendering a chat on a worker: failover, timeouts and invalid responses."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.template import render
from infctl_daemon.gateway.routing import worker_rpc as module

CHAT = {"messages": [{"role": "user", "content": "x"}]}
LIKE = SimpleNamespace(model="m", revision="r", tokenizer="t", tokenizer_digest="d")
Answer = Callable[[web.Request], Any]


class Workers:
    """Workers in the order in which they would be picked."""

    def __init__(self, http: aiohttp.ClientSession, urls: list[str]) -> None:
        self.suspects: list[str] = []
        self.table = SimpleNamespace(
            api_key=lambda launch: f"key-of-{launch}",
            endpoints=lambda: self.workers,
            record=lambda launch: launch,
        )
        self.workers = [
            SimpleNamespace(launch=f"l{i}", group=f"g{i}", node="n1", url=url, model="m", state="ready")
            for i, url in enumerate(urls)
        ]
        self.rpc = module.WorkerRpc(self.table, http, self.any_worker, self.worker_suspect)

    def any_worker(self, wanted: Any, pin: str) -> Any:
        return next((worker for worker in self.workers if worker.launch not in wanted.exclude_launches), None)

    def worker_suspect(self, launch: str, kind: Any, why: str) -> None:
        self.suspects.append(launch)


@asynccontextmanager
async def workers(*answers: Answer | None) -> AsyncIterator[Workers]:
    """Start one worker for each handler; None is a port that refuses connections."""
    urls: list[str] = []
    async with aiohttp.ClientSession() as http, AsyncExitStack() as stack:
        for answer in answers:
            if answer is None:
                refusing = stack.enter_context(socket.socket())
                refusing.bind(("127.0.0.1", 0))
                urls.append(f"http://127.0.0.1:{refusing.getsockname()[1]}")
                continue
            app = web.Application()
            app.router.add_post("/tokenize", answer)
            server = await stack.enter_async_context(TestServer(app))
            urls.append(str(server.make_url("")).rstrip("/"))
        yield Workers(http, urls)


def responds(status: int, body: bytes) -> Answer:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status, body=body, content_type="application/json")

    return answer


GOOD = responds(200, b'{"tokens":[1,2,3],"count":3,"max_model_len":9}')


async def test_the_worker_gets_the_chat_with_its_own_key() -> None:
    received: list[Any] = []

    async def answer(request: web.Request) -> web.Response:
        received.extend([await request.json(), request.headers["authorization"]])
        return web.json_response({"tokens": [7]})

    async with workers(answer) as pool:
        assert await render(pool.rpc, LIKE, CHAT) == [7]
    assert received == [CHAT, "Bearer key-of-l0"]


@pytest.mark.parametrize(
    ("first", "suspected"),
    [(None, True), (responds(500, b"{}"), False), (responds(401, b"{}"), True), (responds(503, b""), False)],
)
async def test_a_failing_worker_is_skipped(first: Answer | None, suspected: bool) -> None:
    async with workers(first, GOOD) as pool:
        assert await render(pool.rpc, LIKE, CHAT) == [1, 2, 3]
        assert pool.suspects == (["l0"] if suspected else [])


@pytest.mark.parametrize(("stalls", "size", "workers_tried"), [(False, 1, 1), (True, 1, 2), (True, 10**6, 1)])
async def test_render_timeout_limits_retries(
    monkeypatch: pytest.MonkeyPatch, stalls: bool, size: int, workers_tried: int
) -> None:
    monkeypatch.setattr(module, "_timeout_for", lambda data: 2.0)
    done = asyncio.Event()
    blocked = []

    async def answer(_: web.Request) -> web.Response:
        if stalls:
            pool.workers[len(blocked)].state = "suspect"
        blocked.append(1)
        await done.wait()
        return web.Response()

    async with workers(answer, answer, answer) as pool:
        with pytest.raises(ClientError) as caught:
            await render(pool.rpc, LIKE, {"messages": "x" * size})
        done.set()
    assert len(blocked) == workers_tried and caught.value.error is ErrorType.DEADLINE


async def test_failover_tries_one_worker_of_each_dead_node():
    async with workers(*[None] * 32, GOOD) as pool:
        for index, worker in enumerate(pool.workers):
            worker.node = f"n{index // 8}"
        assert await render(pool.rpc, LIKE, CHAT) == [1, 2, 3]
    assert pool.suspects == ["l0", "l8", "l16", "l24"]


async def test_refused_connections_are_bounded():
    async with workers(*[None] * 20) as pool:
        with pytest.raises(ClientError):
            await render(pool.rpc, LIKE, CHAT)
    assert len(pool.suspects) == 16


async def test_the_error_is_retryable_when_all_workers_fail() -> None:
    async with workers(*[responds(500, b"")] * 3, GOOD) as pool:
        with pytest.raises(ClientError) as caught:
            await render(pool.rpc, LIKE, CHAT)
    assert caught.value.error is ErrorType.UNAVAILABLE and caught.value.body["error"]["retryable"]


@pytest.mark.parametrize("status", [400, 422])
async def test_a_template_rejection_is_a_client_error(status: int) -> None:
    async with workers(responds(status, b'{"message":"roles must alternate\\n\\n  File \\"x.py\\""}'), GOOD) as pool:
        with pytest.raises(ClientError) as caught:
            await render(pool.rpc, LIKE, CHAT)
    assert caught.value.code == "template_refused" and caught.value.param == "messages"
    assert caught.value.message.endswith("roles must alternate")


@pytest.mark.parametrize("body", [b"", b"[]", b'{"tokens":"x"}', b'{"tokens":[1,"2"]}', b'{"tokens":[true]}', b"{}"])
async def test_a_response_without_token_ids_is_an_error(body: bytes) -> None:
    async with workers(responds(200, body)) as pool:
        with pytest.raises(ClientError) as caught:
            await render(pool.rpc, LIKE, CHAT)
    assert caught.value.error is ErrorType.INTERNAL
