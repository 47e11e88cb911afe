"""Response bodies of /tokenize and /detokenize."""

from collections.abc import Callable
from typing import Any

from infctl_daemon.engine.sim.api.schema import Malformed, wrong
from infctl_daemon.engine.sim.api.tools import refusal
from infctl_daemon.engine.sim.model import render_chat

_ROLES = ("system", "user", "assistant", "tool", "function", "developer", "latest_reminder", "root")


class BadRequest(Exception):
    """A well-formed call that cannot be answered (HTTP 400 in OpenAI's shape)."""


def tokenize(body: Any, encode: Callable[[str], list[int]], context: int) -> dict[str, Any]:
    """Ids of a prompt, of several, or of a chat; raises `Malformed` or `BadRequest`."""
    fields = body if isinstance(body, dict) else {}
    prompt = fields.get("prompt")
    messages = fields.get("messages")
    if (prompt is None) == (messages is None):
        raise Malformed(
            "'type': 'value_error', 'loc': ('body',), "
            "'msg': \"Value error, Exactly one of 'prompt' or 'messages' must be provided.\""
        )
    tokens: list[int] | list[list[int]]
    count: int | list[int]
    if messages is not None:
        tokens = chat_ids(body, encode)
        count = len(tokens)
    elif isinstance(prompt, str):
        tokens = encode(prompt)
        count = len(tokens)
    elif isinstance(prompt, list) and all(isinstance(p, str) for p in prompt):
        tokens = [encode(p) for p in prompt]
        count = [len(ids) for ids in tokens] or 0
    else:
        raise Malformed(
            f"'type': 'string_type', 'loc': ('body', 'prompt', 'str'), "
            f"'msg': 'Input should be a valid string', 'input': {prompt!r}"
        )
    return {"tokens": tokens, "count": count, "max_model_len": context}


def chat_ids(body: dict[str, Any], encode: Callable[[str], list[int]]) -> list[int]:
    """Ids of a conversation. A last word of the assistant becomes the user's unless the caller says what to do."""
    messages = body["messages"]
    tools = body.get("tools")
    for field, value in (("messages", messages), ("tools", tools or [])):
        if not isinstance(value, list):
            wrong(field, "list_type", "a valid list", value)
    for number, message in enumerate(messages):
        _check_message(number, message)
    if not messages:
        raise BadRequest("Messages cannot be empty.")
    if problem := refusal(tools or []):
        raise BadRequest(problem)
    if (choice := body.get("tool_choice")) == "none":
        tools = None
    elif isinstance(choice, dict):
        tools = [tool for tool in tools or () if tool["function"]["name"] == choice["function"]["name"]]
    add_generation_prompt = body.get("add_generation_prompt")
    continues = bool(body.get("continue_final_message"))
    if continues and add_generation_prompt is False:
        raise BadRequest("continue_final_message needs add_generation_prompt to open the assistant turn.")
    prefix = ""
    last = messages[-1]
    if (
        (add_generation_prompt is None or continues)
        and last["role"] == "assistant"
        and isinstance(last.get("content"), str)
    ):
        if continues:
            prefix = last["content"]
            messages = messages[:-1]
        else:
            messages = [*messages[:-1], {**last, "role": "user"}]
    return encode(render_chat(messages, tools, add_generation_prompt is not False)) + (encode(prefix) if prefix else [])


def _check_message(number: int, message: Any) -> None:
    role = message.get("role") if isinstance(message, dict) else None
    if role not in _ROLES:
        problem = f"\"Value error, 'role' must be one of {', '.join(map(repr, _ROLES))} (case-insensitive).\""
        raise Malformed(f"'type': 'value_error', 'loc': ('body', 'messages', {number}, 'role'), 'msg': {problem}")
    if role == "user" and message.get("content") is None:
        raise Malformed(f"'type': 'missing', 'loc': ('body', 'messages', {number}, 'content'), 'msg': 'Field required'")


def detokenize(body: Any, tokenizer: Any) -> dict[str, Any]:
    """Text of ids, or of several lists of them; raises `Malformed`."""
    tokens = body.get("tokens") if isinstance(body, dict) else None
    if not isinstance(tokens, list) or not all(isinstance(t, int | list) for t in tokens):
        raise Malformed(
            f"'type': 'list_type', 'loc': ('body', 'tokens', 'list[int]'), "
            f"'msg': 'Input should be a valid list', 'input': {tokens!r}"
        )
    skip = body.get("skip_special_tokens", True)
    if tokens and isinstance(tokens[0], list):
        return {"text": [tokenizer.decode(t, skip_special_tokens=skip) for t in tokens]}
    return {"text": tokenizer.decode(tokens, skip_special_tokens=skip)}
