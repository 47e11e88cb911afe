"""Limits the calls and allocations of a frame and of a request. Unlike times, they do not depend on the machine.

Each limit is about a tenth above the count on Python 3.11. Before you raise one, run `make bench ARGS=chats`.
"""

import asyncio
import contextlib
import json
import os
import sys
import tracemalloc
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace
from tokenizers import Tokenizer

import infctl
import infctl_daemon.gateway
from bench.gateway import chats, frames
from infctl_daemon.engine.sim.model import write_model
from infctl_engine.protocol import GENERATE_PATH, RENDER_PATH, Rendered, WireFrame
from tests.support.clusters.in_process import in_process, with_engine
from tests.unit.gateway.endpoint_records import endpoint

SOURCES = tuple(f"{Path(package.__file__).parent}/" for package in (infctl, infctl_daemon.gateway))
FRAMES = 500


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    write_model(folder)
    return Tokenizer.from_file(str(folder / "tokenizer.json"))


class Cost:
    """`calls` are those of our functions, and theirs of built-in ones. `blocks` are still allocated by our code."""

    calls = blocks = peak_bytes = 0

    def _count(self, frame, event, _):
        self.calls += event in ("call", "c_call") and frame.f_code.co_filename.startswith(SOURCES)

    @contextlib.contextmanager
    def measure(self):
        tracemalloc.start()
        sys.setprofile(self._count)
        try:
            yield self
        finally:
            sys.setprofile(None)
            _, self.peak_bytes = tracemalloc.get_traced_memory()
            snapshot = tracemalloc.take_snapshot()
            tracemalloc.stop()
        self.blocks = sum(trace.traceback[0].filename.startswith(SOURCES) for trace in snapshot.traces)


@pytest.mark.parametrize(("case", "max_calls"), [("chat", 34), ("chat_tools", 67), ("chat_parsed", 58)])
async def test_frame(tokenizer, case, max_calls):
    chunks = await frames._chunks(tokenizer, case.partition("_")[2], 3 * FRAMES)
    async with in_process() as gateway:
        with open(os.devnull, "wb") as null:
            fast_path = frames._start(gateway, tokenizer, case, chunks[:-FRAMES], null.fileno()).stream.fast_path
            with Cost().measure() as cost:
                for chunk in chunks[-FRAMES:]:
                    fast_path.send(fast_path.take(chunk, 0.0))
    assert 0 < cost.calls / FRAMES <= max_calls
    assert cost.blocks / FRAMES <= 1.15  # the token's id


def make_engine(tokens):
    rendered = Rendered([300 + number % 701 for number in range(tokens)], {})
    replies = {False: msgspec.json.encode(rendered)}
    rendered.pack()
    replies[True] = msgspec.json.encode(rendered)

    async def render(request):
        return web.Response(body=replies[b'"packed":true' in await request.read()])

    async def generate(request):
        frame = WireFrame((await request.json())["rid"], 0, [300], meta={"finish_reason": {"type": "length"}})
        return web.Response(body=b"data: %b\n\ndata: [DONE]\n\n" % msgspec.json.encode(frame))

    engine = web.Application()
    engine.router.add_post(RENDER_PATH, render)
    engine.router.add_post(GENERATE_PATH, generate)
    return engine


@pytest.mark.parametrize(("tokens", "max_calls", "max_kib"), [(200, 2000, 360), (120_000, 14_800, 5200)])
async def test_request(tokenizer, monkeypatch, tokens, max_calls, max_kib):
    """The peak of memory includes the buffers of the client and the engine."""

    async def call_here(function, *args):
        return function(*args)

    monkeypatch.setattr(asyncio, "to_thread", call_here)  # so that its calls count
    messages = chats.QUESTION if tokens < 1000 else chats.list_agent_steps(tokenizer, 1, 0)[0]
    body = json.dumps(chats.CHAT | {"model": "m", "messages": messages, "max_tokens": 1}).encode()
    record = replace(endpoint("a"), context_length=131_072, vocab_size=2000, tool_call_parser="qwen")
    record = replace(record, capabilities=["chat", "frames", "packed_ids"])
    costs = []
    async with (
        with_engine(make_engine(tokens), record, tokenizer) as gateway,
        TestClient(TestServer(gateway.client_app)) as client,
    ):
        for _ in range(5):  # the first fills caches, and a timer may fire during any
            with Cost().measure() as cost:
                assert b'"length"' in await (await client.post(chats.PATH, data=body)).read()
            costs.append(cost)
    assert 0 < min(cost.calls for cost in costs) <= max_calls
    assert min(cost.peak_bytes for cost in costs) <= max_kib * 1024
