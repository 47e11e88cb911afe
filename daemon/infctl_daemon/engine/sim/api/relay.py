"""The plugin's relay, with one of SGLang's routes behind it: a greedy `/api/generate`."""

import asyncio
import contextlib
import json

import msgspec
from aiohttp import web

from infctl_daemon.engine.sim.api import frames
from infctl_daemon.engine.sim.api.batch import plan
from infctl_daemon.engine.sim.api.engine import Engine
from infctl_daemon.engine.sim.api.schema import read_body
from infctl_daemon.engine.sim.api.text import BadRequest
from infctl_daemon.engine.sim.api.validation import Limits, Refused
from infctl_engine.relay_protocol import RelayFrame, RelayRequest

DEFAULT_TOKENS = 2048  # SGLang's, on this route


class _Updates(asyncio.Event):
    def feed(self, answer: frames.Answer) -> None:
        self.set()

    def flush(self) -> None: ...


async def list_routes(request: web.Request) -> web.Response:
    return web.json_response(["POST /api/generate"])


async def answer_relayed(engine: Engine, limits: Limits, request: web.Request) -> web.StreamResponse:
    """Raises `Malformed` or `BadRequest`."""
    body = json.loads(msgspec.json.decode(await request.read(), type=RelayRequest).body or "{}")
    tokens = body.get("options", {}).get("num_predict", DEFAULT_TOKENS)
    sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}
    generation = frames.encode({"text": body.get("prompt"), "sampling_params": sampling, "stream": True})
    updates = _Updates()
    try:
        live = engine.submit(plan(read_body(generation), limits).requests[0], updates)
    except Refused as error:
        raise BadRequest(str(error)) from None
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    try:
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            await _follow(live.answer, updates, response, is_streamed=body.get("stream", True))
    finally:
        engine.leave([live])
    return response


async def _follow(answer: frames.Answer, updates: _Updates, response: web.StreamResponse, *, is_streamed: bool) -> None:
    frame = RelayFrame(is_streamed=is_streamed)
    frame.content_type = "application/x-ndjson" if is_streamed else "application/json"
    sent = 0
    while not frame.is_last:
        await updates.wait()
        updates.clear()
        output = json.loads(answer.body(stamp=True))
        frame.prompt_tokens = output["meta_info"]["prompt_tokens"]
        frame.output_tokens = answer.completion
        frame.is_last = answer.finish is not None
        if is_streamed or frame.is_last:
            frame.status = (answer.finish or {}).get("status_code") or 200
            frame.body = frames.encode({"response": output["text"][sent:], "done": frame.is_last}) + b"\n"
            sent = len(output["text"])
        await response.write(b"data: %b\n\n" % msgspec.json.encode(frame))
