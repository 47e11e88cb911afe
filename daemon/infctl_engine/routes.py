"""The plugin's HTTP routes. SGLang's API key guards them like its own, and an exception ends only its request.

`chat` is imported on first use, so that a build of SGLang with another chat layer keeps the other routes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Any

import msgspec
from fastapi import Request, Response
from fastapi.responses import StreamingResponse
from pydantic import ValidationError
from sglang.srt.entrypoints.api_contract import generate_contract_error
from sglang.srt.managers.io_struct import GenerateReqInput
from sglang.srt.utils.json_response import dumps_json

from infctl_engine import fields, hooks, media, protocol, relay, relay_guard
from infctl_engine.features import note_features
from infctl_engine.frames import ParserFailed, error_event, frames_of
from infctl_engine.protocol import Options, RenderRequest
from infctl_engine.relay_protocol import RELAY_PATH, ROUTES_PATH, RelayRequest
from infctl_engine.replay import COUNT, log
from infctl_engine.token_feed import ParsedDifferently, TokenFeed

if TYPE_CHECKING:
    from infctl_engine.chat import SglangParser

_DONE = b"data: [DONE]\n\n"
_encode = msgspec.json.Encoder(enc_hook=lambda value: msgspec.Raw(dumps_json(value))).encode


def add_to(app: Any) -> None:
    app.add_api_route(protocol.HOOKS_PATH, check_hooks, methods=["GET"], include_in_schema=False)
    app.add_api_route(protocol.RENDER_PATH, render, methods=["POST"], include_in_schema=False)
    app.add_api_route(protocol.COMPLETION_PATH, completion, methods=["POST"], include_in_schema=False)
    app.add_api_route(protocol.GENERATE_PATH, generate, methods=["POST"], include_in_schema=False)
    app.add_api_route(protocol.COUNT_PATH, count, methods=["POST"], include_in_schema=False)


def add_relay(app: Any, manager: Any) -> None:
    relay_guard.install(manager)
    app.add_api_route(ROUTES_PATH, list_routes, methods=["GET"], include_in_schema=False)
    app.add_api_route(RELAY_PATH, run_relayed, methods=["POST"], include_in_schema=False)


async def check_hooks() -> Response:
    problems = {capability: hooks.find_problem(needed) for capability, needed in hooks.NEEDED_BY.items()}
    return Response(_encode(problems), media_type="application/json")


async def list_routes(request: Request) -> Response:
    return Response(_encode(relay.list_client_routes(request.app)), media_type="application/json")


async def run_relayed(request: Request) -> Response:
    relayed = msgspec.json.decode(await request.body(), type=RelayRequest)
    if relayed.route not in relay.list_client_routes(request.app):
        return _refusal("this is not one of the engine's routes for clients")
    return _EventStream(relay.Exchange(request.scope, relayed).events(), media_type="text/event-stream")


async def render(request: Request) -> Response:
    try:
        from infctl_engine import chat

        body = msgspec.json.decode(await request.body(), type=RenderRequest)
        rendered = await asyncio.to_thread(chat.render, request.app.state.openai_serving_chat, body)
    except ValidationError as error:
        return _refusal(_describe(error))
    except Exception as error:  # templates and encoders refuse a chat with exceptions of their own
        if not isinstance(error, ValueError):
            log.exception("infctl: cannot render a chat")
        return _refusal(str(error))
    return Response(_encode(rendered), media_type="application/json")


async def completion(request: Request) -> Response:
    serving = request.app.state.openai_serving_completion
    try:
        changes = await asyncio.to_thread(fields.completion_changes, serving, await request.json())
    except ValidationError as error:
        return _refusal(_describe(error))
    except ValueError as error:
        return _refusal(str(error))
    return Response(_encode(changes), media_type="application/json")


async def generate(generation: GenerateReqInput, request: Request) -> Response:
    body = await request.json()
    options = msgspec.convert(body.pop(protocol.OPTIONS_FIELD), Options)
    if options.packed_ids:
        generation.input_ids = protocol.pack_ids(options.packed_ids).tolist()
    if not options.rendered and (problem := generate_contract_error(body)) is not None:
        return _refusal(problem)
    note_features(body)
    body.clear()  # the response holds the request, and with it a copy of the prompt
    if options.steps and generation.require_reasoning:
        # With --enable-strict-thinking, SGLang follows the reasoning in a grammar that the gateway does not know of.
        generation.sampling_params.setdefault("custom_params", {})[COUNT] = sum(options.steps)
    trace = {name: request.headers[name] for name in ("traceparent", "tracestate") if name in request.headers}
    generation.external_trace_header = trace or None
    events = _stream_events(request.app.state.openai_serving_chat, generation, options)
    return _EventStream(events, media_type="text/event-stream")


async def count(generation: GenerateReqInput, request: Request) -> Response:
    options = msgspec.convert((await request.json())[protocol.OPTIONS_FIELD], Options)
    manager = request.app.state.openai_serving_chat.tokenizer_manager
    try:
        if options.media:
            media.restore(manager, generation, options.media)
        tokens = await media.count_tokens(manager, generation)
    except Exception as error:  # decoders and processors refuse media with exceptions of their own
        return _refusal(str(error))
    return Response(_encode(tokens), media_type="application/json")


def _describe(error: ValidationError) -> str:
    return "; ".join(f"{'.'.join(map(str, problem['loc']))}: {problem['msg']}" for problem in error.errors())


def _refusal(message: str) -> Response:
    return Response(_encode({"error": {"message": message}}), 400, media_type="application/json")


async def _stream_events(serving: Any, generation: Any, options: Options) -> AsyncGenerator[bytes, None]:
    rid = generation.rid
    try:
        async with contextlib.AsyncExitStack() as stack:
            feed = None
            if options.parser_state:
                parser = _make_parser(serving, generation, options)
                stack.callback(parser.close)
                feed = TokenFeed(parser, generation.input_ids, options)
            if options.media:
                media.restore(serving.tokenizer_manager, generation, options.media)
            outputs = serving.tokenizer_manager.generate_request(generation, None)
            stack.push_async_callback(outputs.aclose)  # aborts a request that still runs
            async for frame in frames_of(outputs, rid, options, feed):
                # Not after a cut: the parsers for whole texts close a cut call, or return its markup as text.
                if feed is not None and feed.is_complete and frame.deltas:
                    frame.deltas[-1] = (frame.deltas[-1] or ()) + await parser.parse_whole()
                yield b"data: %b\n\n" % _encode(frame)
    except (ParsedDifferently, ParserFailed, ValueError) as error:
        if isinstance(error, ParserFailed):
            log.exception("infctl: cannot parse the output of %s", rid)
        yield error_event(rid, error)
    yield _DONE


def _make_parser(serving: Any, generation: Any, options: Options) -> SglangParser:
    try:
        from infctl_engine import chat

        return chat.SglangParser(serving, generation, options.parser_state)
    except Exception as error:
        raise ParserFailed from error


class _EventStream(StreamingResponse):  # type: ignore[misc]
    """Ends its request as soon as the gateway disconnects. SGLang's own way to notice costs a timer for each token."""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        streaming = asyncio.create_task(self.stream_response(send))
        listening = asyncio.create_task(self.listen_for_disconnect(receive))
        try:
            done, _ = await asyncio.wait((streaming, listening), return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            streaming.cancel()
            listening.cancel()
            await asyncio.wait((streaming, listening))
            await self.body_iterator.aclose()
