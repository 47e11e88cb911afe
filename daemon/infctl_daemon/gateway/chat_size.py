"""Refuses a chat that cannot fit the context before a worker renders it: `/tokenize` blocks the worker's event loop."""

from __future__ import annotations

import asyncio
from typing import Any

from tokenizers import Tokenizer

from infctl_daemon.gateway.body_chat import ChatAsked
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.fit import too_long
from infctl_daemon.gateway.token_count import LONG, exceeds

# What a template may leave out of the prompt (earlier reasoning and tool calls, keys of schemas) has its own limit.
OPTIONAL_CONTEXTS = 3
OPTIONAL_TOKENS = 32_768  # at least


async def check_chat(chat: ChatAsked, body_size: int, tokenizer: Tokenizer, context_length: int) -> None:
    """Raise ClientError if the chat's text alone exceeds the context. `body_size` is in bytes."""
    rendering = chat.rendering
    new = max(0, chat.answer.max_new or 0) if body_size > LONG else 0  # a short chat gets an error with exact counts
    if body_size <= context_length - new:
        return
    room = context_length - new - len(rendering["messages"])  # every template adds a token or more to a message
    if room <= 0:
        raise too_long(context_length, new)
    certain, optional = await asyncio.to_thread(_texts, rendering) if body_size > LONG else _texts(rendering)
    if await exceeds(tokenizer, certain, room):
        raise too_long(context_length, new)
    limit = max(OPTIONAL_TOKENS, OPTIONAL_CONTEXTS * context_length)
    if await exceeds(tokenizer, optional, limit):
        message = f"reasoning, tool calls and other fields beside the content of messages have more than {limit} tokens"
        raise invalid(message, "messages", code="context_length_exceeded")


def _texts(rendering: dict[str, Any]) -> tuple[str, str]:
    """Split a chat into the text that templates put into the prompt and the text that they may leave out."""
    certain: list[str] = []
    optional: list[str] = []
    for message in rendering["messages"]:
        for name, value in message.items():
            if name == "content":
                for text in [value] if isinstance(value, str) else [part["text"] for part in value or ()]:
                    cut = max(0, text.rfind("</think>")) if message["role"] == "assistant" else 0
                    optional += [text[:cut]] if cut else []
                    certain.append(text[cut:])
            elif name != "role":
                _collect({name: value}, optional, optional)
    for name, value in rendering.items():
        if name != "messages":
            unused = name == "tools" and rendering.get("tool_choice") == "none"
            _collect(value, optional if unused else certain, optional)
    return " ".join(certain), " ".join(optional)


def _collect(value: Any, strings: list[str], rest: list[str]) -> None:
    """Append the strings in a JSON value to `strings`, and its keys and other values to `rest`."""
    if isinstance(value, str):
        strings.append(value)
    elif isinstance(value, list):
        for item in value:
            _collect(item, strings, rest)
    elif isinstance(value, dict):
        rest += value
        for item in value.values():
            _collect(item, strings, rest)
    else:
        rest.append(str(value))
