"""POST /v1/chat/completions, as far as the parity drill and the benchmarks need it: a greedy stream of plain text.

It parses nothing, so only an engine without parsers has this route.
"""

import contextlib
import time
from typing import Any

from aiohttp import web

from infctl_daemon.engine.sim.api import frames, text
from infctl_daemon.engine.sim.api.batch import plan
from infctl_daemon.engine.sim.api.engine import Engine
from infctl_daemon.engine.sim.api.replies import json_body
from infctl_daemon.engine.sim.api.schema import parse_json, read_body
from infctl_daemon.engine.sim.api.stream import EventStream
from infctl_daemon.engine.sim.api.validation import Limits, Refused


async def answer_chat(engine: Engine, limits: Limits, request: web.Request) -> web.StreamResponse:
    """Raises `Malformed` or `BadRequest`."""
    chat = parse_json(await json_body(request))
    prompt_ids = text.tokenize(chat, limits.encode, limits.context)["tokens"]
    if not chat.get("stream") or chat.get("temperature") != 0:
        raise text.BadRequest("the simulated engine serves chats only with stream: true and temperature: 0")
    max_tokens = chat.get("max_completion_tokens") or chat.get("max_tokens")
    sampling = {"temperature": 0, "max_new_tokens": max_tokens, "ignore_eos": bool(chat.get("ignore_eos"))}
    body = {"input_ids": prompt_ids, "sampling_params": sampling, "stream": True}
    head = {"object": "chat.completion.chunk", "created": int(time.time()), "model": chat.get("model")}
    output_ids: list[int] = []

    def encode_frame(answer: frames.Answer) -> bytes:
        delta = {"reasoning_content": None, "content": answer.text()}
        output_ids.extend(answer.new_ids())
        finish_reason = answer.finish and answer.finish["type"]
        choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish_reason, "matched_stop": None}
        chunk: dict[str, Any] = {"id": answer.rid, **head, "choices": [choice]}
        if finish_reason and chat.get("return_input_ids_in_sglext"):
            chunk["sglext"] = {"input_ids": prompt_ids, "output_ids": [output_ids]}
        return frames.as_chunk(b"data: %b\n\n" % frames.encode(chunk))

    stream = EventStream(request)
    stream.encode_frame = encode_frame
    stream.expect(1)
    try:
        live = engine.submit(plan(read_body(frames.encode(body)), limits).requests[0], stream)
    except Refused as error:
        raise text.BadRequest(str(error)) from None
    try:
        stream.start()
        with contextlib.suppress(ConnectionError):
            await stream.run()
    finally:
        engine.leave([live])
    return stream
