"""POST /v1/chat/completions, as far as the parity drill needs it: a greedy stream of plain text, in one chunk.

It parses nothing, so only an engine without parsers has this route.
"""

from __future__ import annotations

import json

from aiohttp import web

from infctl_daemon.engine.sim.api import frames, text
from infctl_daemon.engine.sim.api.batch import plan
from infctl_daemon.engine.sim.api.engine import Engine
from infctl_daemon.engine.sim.api.replies import json_body
from infctl_daemon.engine.sim.api.schema import parse_json, read_body
from infctl_daemon.engine.sim.api.stream import Whole
from infctl_daemon.engine.sim.api.validation import Limits, Refused


async def answer_chat(engine: Engine, limits: Limits, request: web.Request) -> web.Response:
    """Raises `Malformed` or `BadRequest`."""
    chat = parse_json(await json_body(request))
    prompt_ids = text.tokenize(chat, limits.encode, limits.context)["tokens"]
    if not chat.get("stream") or chat.get("temperature") != 0:
        raise text.BadRequest("the simulated engine serves chats only with stream: true and temperature: 0")
    body = {"input_ids": prompt_ids, "sampling_params": {"temperature": 0, "max_new_tokens": chat.get("max_tokens")}}
    whole = Whole(1)
    try:
        live = engine.submit(plan(read_body(frames.encode(body)), limits).requests[0], whole)
    except Refused as error:
        raise text.BadRequest(str(error)) from None
    try:
        await whole.done.wait()
    finally:
        engine.leave([live])
    answer = json.loads(live.answer.body(stamp=True))
    finish_reason = answer["meta_info"]["finish_reason"]["type"]
    chunk = {
        "choices": [{"index": 0, "delta": {"content": answer["text"]}, "finish_reason": finish_reason}],
        "sglext": {"input_ids": prompt_ids, "output_ids": [answer["output_ids"]]},
    }
    return web.Response(body=b"data: %s\n\ndata: [DONE]\n\n" % frames.encode(chunk), content_type="text/event-stream")
