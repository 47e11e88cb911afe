"""Renders a chat to token ids on a worker, with the model's own template.

A chat is rendered before it gets a stream. From then on it is generated and replayed like any other prompt, so workers
cannot disagree about it.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from infctl.domain.request.events import ErrorType
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.errors import ClientError, engine_message, invalid
from infctl_daemon.gateway.protocols.chat.image_parts import sources_in
from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.protocols.chat.size_check import check_chat
from infctl_daemon.gateway.protocols.chat.vision import ImageRenderer
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerRpc, WorkerTimeout


class _Rendered(msgspec.Struct):
    tokens: list[int]


_rendered = msgspec.json.Decoder(_Rendered)
_PROBE = "xylophone"


async def render_batch(chat: ChatRequest, size: int, served: ServedVariant, rpc: WorkerRpc, pin: str) -> RequestBatch:
    """Check that a chat of `size` bytes can fit the variant, then render it. Raises ClientError."""
    if (ids := chat.input_ids) is None:
        await check_chat(chat, size, served.tokenizer, served.record.context_length)
    if sources := sources_in(chat.rendering["messages"]):
        return await ImageRenderer(served, rpc, pin, partial(render, rpc, served.record, pin=pin)).batch(chat, sources)
    if ids is None:
        ids = await render(rpc, served.record, chat.rendering, pin)
    return chat.batch(ids, served.record, served.tokenizer)


async def shows_later_system(served: ServedVariant, rpc: WorkerRpc, pin: str) -> bool:
    """Return whether the template shows later system messages; some reject or drop them. Raises ClientError."""
    if served.later_system is None:
        turns = (("system", "a"), ("user", "a"), ("system", _PROBE), ("user", "a"))
        probe = {"messages": [{"role": role, "content": text} for role, text in turns]}
        try:
            served.later_system = _PROBE in served.tokenizer.decode(await render(rpc, served.record, probe, pin))
        except ClientError as error:
            if error.code != "template_refused":
                raise
            served.later_system = False
    return served.later_system


async def render(rpc: WorkerRpc, like: EndpointRecord, rendering: dict[str, Any], pin: str = "") -> list[int]:
    """Return the ids of a chat's prompt, from a worker of the same variant as `like`. Raises ClientError."""
    try:
        reply = await rpc.post(like, "/tokenize", rendering, pin, refusals=(400, 422))
    except NoWorkerResponse as error:
        kind = ErrorType.DEADLINE if isinstance(error, WorkerTimeout) else ErrorType.UNAVAILABLE
        raise ClientError(kind, f"no worker of {like.model} could render the chat: {error}") from None
    if reply.status == 200:
        return _ids(reply.body, reply.group)
    message = engine_message(reply.body)
    field = "tools" if message.startswith("Tool ") else "messages"
    raise invalid(f"the model's chat template rejected the request: {message}", field, code="template_refused")


def _ids(body: bytes, group: str) -> list[int]:
    try:
        return _rendered.decode(body).tokens
    except (msgspec.MsgspecError, ValueError):
        raise ClientError(ErrorType.INTERNAL, f"{group} returned an invalid /tokenize response") from None
