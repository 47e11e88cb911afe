"""`/v1/embeddings` and `/v1/rerank`. Each input passes the scheduler, so queue limits and faults apply to it."""

import base64
import os
import random
import struct
from typing import Any

import msgspec
from aiohttp import web

from infctl_daemon.engine.sim.api.generate import Generation
from infctl_daemon.engine.sim.api.replies import json_body, json_reply
from infctl_daemon.engine.sim.api.schema import parse_json, read_body

DIMENSIONS = 32
ROUNDING = 0.001  # as in half precision, where a result depends on its batch


async def crash(request: web.Request) -> web.Response:
    """Die of a generation, as SGLang does with an embedding model."""
    os._exit(1)


async def refuse(request: web.Request) -> web.Response:
    message = "This model does not appear to be an embedding model by default."
    return web.json_response({"object": "error", "message": message, "code": 400}, status=400)


async def embed(generation: Generation, model: str, request: web.Request) -> web.Response:
    body = parse_json(await json_body(request))
    inputs = body["input"]
    if isinstance(inputs, str) or isinstance(inputs[0], int):
        inputs = [inputs]
    results = await _run(generation, inputs)
    if isinstance(results, web.Response):
        return results
    vectors: list[Any] = list(map(_make_vector, results))
    if body.get("encoding_format") == "base64":
        vectors = [base64.b64encode(struct.pack(f"<{DIMENSIONS}f", *vector)).decode() for vector in vectors]
    data = [{"embedding": vector, "index": index, "object": "embedding"} for index, vector in enumerate(vectors)]
    tokens = sum(result["meta_info"]["prompt_tokens"] for result in results)
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return json_reply(msgspec.json.encode({"data": data, "model": model, "object": "list", "usage": usage}))


async def rerank(generation: Generation, request: web.Request) -> web.Response:
    body = parse_json(await json_body(request))
    results = await _run(generation, [f"{body['query']} {document}" for document in body["documents"]])
    if isinstance(results, web.Response):
        return results
    scores = [
        {"score": _make_vector(result)[0], "document": document, "index": index, "meta_info": result["meta_info"]}
        for index, (document, result) in enumerate(zip(body["documents"], results, strict=True))
    ]
    scores.sort(key=lambda entry: -entry["score"])
    return json_reply(msgspec.json.encode(scores[: body.get("top_n")]))


async def _run(generation: Generation, inputs: list[Any]) -> list[dict[str, Any]] | web.Response:
    """Return one generated token for each input, or the error response."""
    field = "input_ids" if inputs and isinstance(inputs[0], list) else "text"
    sampling = {"max_new_tokens": 1, "temperature": 0, "ignore_eos": True}
    response = await generation.answer(read_body(msgspec.json.encode({field: inputs, "sampling_params": sampling})))
    if response.status != 200:
        return response
    assert isinstance(response.body, bytes)
    return msgspec.json.decode(response.body, type=list[dict[str, Any]])


def _make_vector(result: dict[str, Any]) -> list[float]:
    source = random.Random(result["output_ids"][0])
    return [source.uniform(-1, 1) + random.uniform(-ROUNDING, ROUNDING) for _ in range(DIMENSIONS)]
