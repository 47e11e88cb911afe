"""Renders a chat to token ids on a worker, with the model's own template.

A chat is rendered before it gets a stream. From then on it is generated and replayed like any other prompt, so workers
cannot disagree about it.
"""

import asyncio
from functools import partial
from typing import Any

import msgspec

from infctl.domain.request.events import ErrorType
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import ClientError, engine_message, invalid
from infctl_daemon.gateway.protocols.chat.engine_chat import engine_batch, render_request
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.chat.image_parts import media_in
from infctl_daemon.gateway.protocols.chat.media_tokens import TokenCounter
from infctl_daemon.gateway.protocols.chat.request import ChatRequest, has_grammar
from infctl_daemon.gateway.protocols.chat.size_check import check_chat
from infctl_daemon.gateway.protocols.chat.vision import MediaRenderer
from infctl_daemon.gateway.protocols.json_body import raw_fields, split_ids
from infctl_daemon.gateway.request.auto_truncate import tokenize_limit
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import SLICE_BYTES
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerRpc
from infctl_engine.protocol import RENDER_PATH, Rendered, pack_ids


class _TokenizeReply(msgspec.Struct):
    tokens: list[int]


_ONLY_TOKENIZE = frozenset({"add_special_tokens", "add_generation_prompt"})  # fields that the chat route ignores
_USER_WORD = "marimba"
_SYSTEM_WORD = "xylophone"


async def render_batch(chat: ChatRequest, size: int, served: ServedVariant, rpc: WorkerRpc, pin: str) -> RequestBatch:
    """Check that a chat of `size` bytes can fit the variant, then render it. Raises ClientError."""
    if chat.input_ids is None:
        limit = tokenize_limit(served.record, chat.generation.max_new)
        await check_chat(chat, size, served.tokenizer, limit, blocks_worker=not _uses_chat_layer(served, chat))
    render_chat = partial(_render_chat, served, rpc, pin)
    build = partial(_build_batch, served)
    if media_in(chat.rendering["messages"]):
        return await MediaRenderer(served, TokenCounter(served.record, rpc, pin), render_chat, build).batch(chat)
    return build(chat, await render_chat(chat))


def _uses_chat_layer(served: ServedVariant, chat: ChatRequest) -> bool:
    return served.has_chat_layer and _ONLY_TOKENIZE.isdisjoint(chat.rendering)


async def _render_chat(served: ServedVariant, rpc: WorkerRpc, pin: str, chat: ChatRequest) -> Rendered:
    """Render a chat as a prompt. Without the chat layer, the result has only ids. Raises ClientError."""
    record = served.record
    rendered = Rendered([], {})
    has_media = bool(media_in(chat.rendering["messages"]))
    if _uses_chat_layer(served, chat):
        body = msgspec.structs.asdict(render_request(chat, record)) | {"packed": not has_media}
        rendered = await _post(rpc, record, RENDER_PATH, body, pin, Rendered)
        if rendered.packed_ids:
            rendered.input_ids = pack_ids(rendered.packed_ids)
    # An adopted launch's plugin may not prepare media, and then repeats the prompt's first special token.
    lacks_media = rendered.media is None and has_media
    if chat.input_ids is not None:
        rendered.input_ids = chat.input_ids
    elif lacks_media or not rendered.input_ids:
        rendered.input_ids = await render(rpc, record, chat.rendering, pin)
    return rendered


def _build_batch(served: ServedVariant, chat: ChatRequest, rendered: Rendered) -> RequestBatch:
    """Raises ClientError."""
    record = served.record
    if not _uses_chat_layer(served, chat):
        return fallback_batch(chat, list(rendered.input_ids), served)
    # SGLang has no grammar to force some formats. A JSON list does it, except inside the channels of `muse`.
    if chat.parsing.forced and not has_grammar(rendered.sampling_params) and record.tool_call_parser != "muse":
        return fallback_batch(chat, list(rendered.input_ids), served)
    return engine_batch(chat, rendered, record)


async def shows_later_system(served: ServedVariant, rpc: WorkerRpc, pin: str) -> bool:
    """Return whether the template shows later system messages in place. Raises ClientError.

    Some reject them, drop them, or move them to the start.
    """
    if served.later_system is None:
        turns = (("system", "a"), ("user", _USER_WORD), ("system", _SYSTEM_WORD), ("user", "a"))
        probe = {"messages": [{"role": role, "content": text} for role, text in turns]}
        try:
            prompt = served.tokenizer.decode(await render(rpc, served.record, probe, pin))
            served.later_system = _SYSTEM_WORD in prompt.partition(_USER_WORD)[2]
        except ClientError as error:
            if error.code != "template_refused":
                raise
            served.later_system = False
    return served.later_system


async def render(rpc: WorkerRpc, like: EndpointRecord, rendering: dict[str, Any], pin: str = "") -> list[int]:
    """Return the ids of a chat's prompt, from a worker of the same variant as `like`. Raises ClientError."""
    return (await _post(rpc, like, "/tokenize", rendering, pin, _TokenizeReply)).tokens


async def _post[Reply](
    rpc: WorkerRpc, like: EndpointRecord, path: str, body: dict[str, Any], pin: str, reply_type: type[Reply]
) -> Reply:
    try:
        reply = await rpc.post(like, path, body, pin, refusals=(400, 422))
    except NoWorkerResponse as error:
        raise error.to_client_error(f"no worker of {like.model} could render the chat") from None
    if reply.status != 200:
        message = engine_message(reply.body)
        field = "tools" if message.startswith("Tool ") else "messages"
        raise invalid(f"the model's chat template rejected the request: {message}", field, code="template_refused")

    def parse_in_slices() -> Reply:
        name = "input_ids" if reply_type is Rendered else "tokens"
        ids, rest = split_ids(reply.body, raw_fields.decode(reply.body), name)
        parsed = msgspec.json.decode(rest, type=reply_type)
        if ids is not None:
            setattr(parsed, name, ids)
        return parsed

    try:
        if len(reply.body) > SLICE_BYTES:
            return await asyncio.to_thread(parse_in_slices)
        return msgspec.json.decode(reply.body, type=reply_type)
    except msgspec.MsgspecError, ValueError:
        raise ClientError(ErrorType.INTERNAL, f"{reply.group} returned an invalid {path} response") from None
