"""`truncation: "auto"`: drops the oldest messages of a conversation until its prompt leaves room for the output.

System messages stay, a tool call is dropped only with its output, and what remains starts with a user message, which
many templates require.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import accumulate
from typing import Any

import msgspec

from infctl.domain.request.replay import ANSWER_RESERVE, CONTEXT_RESERVE, USEFUL_ANSWER
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.protocols.responses.items import Message
from infctl_daemon.gateway.request.generation import RequestBatch

ESTIMATES = 3  # cuts that are estimated from the last prompt's bytes per token; the search then halves its range
NEARLY_FULL = 0.95  # of the room: a prompt this long ends the search


async def render_truncated(
    chat: ChatRequest, context_length: int, render: Callable[[ChatRequest, int], Awaitable[RequestBatch]]
) -> RequestBatch:
    """Render as much of the chat as fits, or else the least that it can be cut to. Raises ClientError.

    `render` takes a chat and its size in bytes. It runs two or three times for most chats that are too long, and at
    most 1 + ESTIMATES + log2(messages) times.
    """
    output = min(chat.generation.max_new or USEFUL_ANSWER, context_length // 4)
    room = context_length - max(output + ANSWER_RESERVE, CONTEXT_RESERVE + 1)
    messages = chat.rendering["messages"]
    cuts, sizes = await asyncio.to_thread(_cuts, chat.rendering)
    best: RequestBatch | None = None
    low, high, at, estimates = 0, len(cuts), 0, ESTIMATES  # the first cut that fits is in low..high
    while low < high:
        shorter = replace(chat, rendering={**chat.rendering, "messages": _after(messages, cuts[at])})
        last = at == len(cuts) - 1
        tokens = 0
        try:
            batch = await render(shorter, sizes[at])
            tokens = batch.answers[0].prompt_tokens
        except ClientError as error:
            if last or error.code != "context_length_exceeded":
                raise
        if last or 0 < tokens <= room:
            best = batch
            high = at
            if tokens >= NEARLY_FULL * room:
                break
        else:
            low = at + 1
        if tokens and estimates:
            estimates -= 1
            at = bisect_left(sizes, -sizes[at] * room / tokens, key=lambda size: -size)
            at = max(low, min(at, high - 1))
        else:
            at = (low + high) // 2
    assert best is not None
    return best


def _cuts(rendering: dict[str, Any]) -> tuple[list[int], list[int]]:
    """Return the indexes at which the messages may be cut, from 0 on, and the bytes that each cut leaves."""
    messages: list[Message] = rendering["messages"]
    called: dict[str, int] = {}
    answered: dict[int, int] = {}  # for each message with calls, the index of their last output
    for at, message in enumerate(messages):
        called |= {call["id"]: at for call in message.get("tool_calls", ())}
        if message.get("tool_call_id") in called:
            answered[called[message["tool_call_id"]]] = at
    weights = [0 if message["role"] == "system" else len(msgspec.json.encode(message)) + 1 for message in messages]
    dropped = [0, *accumulate(weights)]
    total = len(msgspec.json.encode(rendering))
    cuts = [0]
    sizes = [total]
    question, pending = 0, -1  # the size of the last user message; the index of the last output of an earlier call
    for at, message in enumerate(messages):
        if message["role"] == "user":
            question = 0
        size = total - dropped[at] + question
        if message["role"] in ("user", "assistant") and at > pending and size < sizes[-1]:
            cuts.append(at)
            sizes.append(size)
        if message["role"] == "user":
            question = weights[at]
        pending = max(pending, answered.get(at, -1))
    return cuts, sizes


def _after(messages: list[Message], cut: int) -> list[Message]:
    """Return the messages from `cut` on, after the earlier system messages and the user message of that turn."""
    question = next((at for at in range(cut, -1, -1) if messages[at]["role"] == "user"), None)
    return [one for at, one in enumerate(messages) if at >= cut or at == question or one["role"] == "system"]
