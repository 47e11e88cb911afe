"""A chat becomes token ids: a worker renders it with the model's own template, so no two workers disagree on a prompt.

The ids are made once, before the request gets a stream; from there on a chat is generated and replayed like any other
prompt.
"""

from __future__ import annotations

from typing import Any

import msgspec

from infctl.domain.request_events import ErrorType
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.ask import TimedOut, Unanswered, ask
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.errors import ClientError, engine_words, invalid


class _Rendered(msgspec.Struct):
    tokens: list[int]


_rendered = msgspec.json.Decoder(_Rendered)


async def render(core: Core, like: EndpointRecord, rendering: dict[str, Any], pin: str = "") -> list[int]:
    """Return the ids of a chat's prompt, from a worker of the same variant as `like`. Raises ClientError."""
    try:
        reply = await ask(core, like, "/tokenize", rendering, pin, refusals=(400, 422))
    except Unanswered as error:
        kind = ErrorType.DEADLINE if isinstance(error, TimedOut) else ErrorType.UNAVAILABLE
        raise ClientError(kind, f"no worker of {like.model} rendered the chat: {error}") from None
    if reply.status == 200:
        return _ids(reply.said, reply.group)
    words = engine_words(reply.said)
    field = "tools" if words.startswith("Tool ") else "messages"
    raise invalid(f"the model's template refused the chat: {words}", field, code="template_refused")


def _ids(said: bytes, group: str) -> list[int]:
    try:
        return _rendered.decode(said).tokens
    except (msgspec.MsgspecError, ValueError):
        raise ClientError(
            ErrorType.INTERNAL, f"{group} rendered the chat to something that is no list of ids"
        ) from None
