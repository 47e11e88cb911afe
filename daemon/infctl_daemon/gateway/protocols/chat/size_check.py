"""Rejects a chat that cannot fit the context before a worker renders it: `/tokenize` blocks the worker's event loop."""

import asyncio
from typing import Any

from tokenizers import Tokenizer

from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.request.validation import context_exceeded, too_long
from infctl_daemon.gateway.tokenizer.token_count import LONG, ORDINARY_TOKEN_LENGTH, exceeds

# Text that a template may omit from the prompt (earlier reasoning, tool calls, schema keys) has its own limit.
OPTIONAL_CONTEXTS = 3
OPTIONAL_TOKENS = 32_768  # at least
_ALL_TOOLS = (None, "required")  # the values of `tool_choice` for which a template shows every tool


async def check_chat(
    chat: ChatRequest, body_size: int, tokenizer: Tokenizer, context_length: int, *, blocks_worker: bool
) -> None:
    """Raise ClientError if the chat's text alone exceeds the context. `body_size` is in bytes.

    The plugin renders in a thread. So a chat of ordinary size is left to it: near the limit, where agents work, the
    check would tokenise half of the conversation in every step.
    """
    if not blocks_worker and body_size <= ORDINARY_TOKEN_LENGTH * context_length:
        return
    rendering = chat.rendering
    generation = chat.generation
    # A short chat gets an error with exact counts.
    max_new = max(0, generation.max_new or 0) if body_size > LONG and generation.limit_given else 0
    if body_size <= context_length - max_new:
        return
    room = context_length - max_new - len(rendering["messages"])  # every template adds a token or more to a message
    if room <= 0:
        raise too_long(context_length, max_new)
    certain, optional = await asyncio.to_thread(_split_text, rendering) if body_size > LONG else _split_text(rendering)
    if await exceeds(tokenizer, certain, room):
        raise too_long(context_length, max_new)
    limit = max(OPTIONAL_TOKENS, OPTIONAL_CONTEXTS * context_length)
    if await exceeds(tokenizer, optional, limit):
        detail = f"Reasoning, tool calls and other fields outside the message content exceed {limit} tokens."
        raise context_exceeded(context_length, detail, "messages")


def _split_text(rendering: dict[str, Any]) -> tuple[str, str]:
    """Split a chat into the text that templates put into the prompt and the text that they may leave out."""
    certain: list[str] = []
    optional: list[str] = []
    for message in rendering["messages"]:
        for name, value in message.items():
            if name == "content":
                parts = [{"type": "text", "text": value}] if isinstance(value, str) else value or ()
                _collect_strings([part for part in parts if part["type"] != "text"], optional, optional)
                for text in [part["text"] for part in parts if part["type"] == "text"]:
                    cut = max(0, text.rfind("</think>")) if message["role"] == "assistant" else 0
                    if cut:
                        optional.append(text[:cut])
                    certain.append(text[cut:])
            elif name != "role":
                _collect_strings({name: value}, optional, optional)
    for name, value in rendering.items():
        if name != "messages":
            has_hidden_tools = name == "tools" and rendering.get("tool_choice") not in _ALL_TOOLS
            may_be_omitted = name == "response_format" or has_hidden_tools
            _collect_strings(value, optional if may_be_omitted else certain, optional)
    return " ".join(certain), " ".join(optional)


def _collect_strings(value: Any, strings: list[str], rest: list[str]) -> None:
    """Append the strings in a JSON value to `strings`, and its keys and other values to `rest`."""
    if isinstance(value, str):
        strings.append(value)
    elif isinstance(value, list):
        for item in value:
            _collect_strings(item, strings, rest)
    elif isinstance(value, dict):
        rest += value
        for item in value.values():
            _collect_strings(item, strings, rest)
    else:
        rest.append(str(value))
