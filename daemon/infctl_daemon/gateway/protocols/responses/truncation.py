"""`truncation: "auto"`: drops the oldest messages of a conversation until its prompt leaves room for the output.

System messages stay, a tool call is dropped only with its output, and what remains starts with a user message, which
many templates require. Each new cut costs the whole cached context, so cuts are far apart, and their places do not
depend on the end of the conversation.
"""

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
# The bytes between two cuts, for each token of the context. That is an eighth of the context for English text, which
# an agent with a context of 128,000 tokens fills in about 15 steps.
CUT_SPACING = 0.5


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
    cuts, sizes = await asyncio.to_thread(_find_cuts, chat.rendering, CUT_SPACING * context_length)
    best: RequestBatch | None = None
    low = 0  # the first cut that fits is in low..high
    high = len(cuts)
    index = 0
    estimates = ESTIMATES
    while low < high:
        shorter = replace(chat, rendering={**chat.rendering, "messages": _cut_messages(messages, cuts[index])})
        is_last_cut = index == len(cuts) - 1
        tokens = 0
        try:
            batch = await render(shorter, sizes[index])
            tokens = batch.answers[0].prompt_tokens
        except ClientError as error:
            if is_last_cut or error.code != "context_length_exceeded":
                raise
        if is_last_cut or 0 < tokens <= room:
            best = batch
            high = index
        else:
            low = index + 1
        if tokens and estimates:
            estimates -= 1
            fitting_size = sizes[index] * room / tokens
            index = bisect_left(sizes, -fitting_size, key=lambda size: -size)  # the sizes descend
            index = max(low, min(index, high - 1))
        else:
            index = (low + high) // 2
    assert best is not None
    return best


def _find_cuts(rendering: dict[str, Any], spacing: float) -> tuple[list[int], list[int]]:
    """Return the indexes at which the messages may be cut, from 0 on, and the bytes that each cut leaves.

    All but the last are at least `spacing` bytes apart.
    """
    messages: list[Message] = rendering["messages"]
    call_indexes: dict[str, int] = {}
    output_indexes: dict[int, int] = {}  # for each message with calls, the index of their last output
    for index, message in enumerate(messages):
        call_indexes |= {call["id"]: index for call in message.get("tool_calls", ())}
        if message.get("tool_call_id") in call_indexes:
            output_indexes[call_indexes[message["tool_call_id"]]] = index
    message_bytes = [
        0 if message["role"] == "system" else len(msgspec.json.encode(message)) + 1 for message in messages
    ]
    dropped = [0, *accumulate(message_bytes)]
    total = len(msgspec.json.encode(rendering))
    cuts = [0]
    sizes = [total]
    user_bytes = 0  # of the last user message, which a cut within its turn keeps
    last_output = -1  # the index of the last output of an earlier call
    for index, message in enumerate(messages):
        if message["role"] == "user":
            user_bytes = 0
        size = total - dropped[index] + user_bytes
        if message["role"] in ("user", "assistant") and index > last_output and size < sizes[-1]:
            if len(cuts) > 1 and sizes[-2] - sizes[-1] < spacing:
                del cuts[-1], sizes[-1]
            cuts.append(index)
            sizes.append(size)
        if message["role"] == "user":
            user_bytes = message_bytes[index]
        last_output = max(last_output, output_indexes.get(index, -1))
    return cuts, sizes


def _cut_messages(messages: list[Message], cut: int) -> list[Message]:
    """Return the messages from `cut` on, after the earlier system messages and the user message of that turn."""
    user_index = next((index for index in range(cut, -1, -1) if messages[index]["role"] == "user"), None)
    return [
        message
        for index, message in enumerate(messages)
        if index >= cut or index == user_index or message["role"] == "system"
    ]
