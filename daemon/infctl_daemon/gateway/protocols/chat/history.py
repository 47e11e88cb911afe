"""Validates a chat's messages as far as the gateway can give a precise error. The worker may still reject them.

Content that tokenisation would lose (such as files) is rejected, never dropped silently.
"""

import contextlib
import json
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.image_parts import PART_KINDS, MediaPart, read_part

ROLES = ("system", "developer", "user", "assistant", "tool", "function", "latest_reminder", "root")
_ROLES_WITH_TOOLS = ("system", "developer", "root")
# For each type of content part, the keys that can hold its text. Other keys, such as URLs, are dropped.
_TEXT_KEYS = {
    "text": ("text",),
    "thinking": ("thinking", "text"),
    "reasoning": ("thinking", "text"),
    "tool_reference": ("name",),
}


def check_messages(messages: list[dict[str, Any]]) -> None:
    """Validate the messages, and normalise their roles, calls and content parts in place. Raises ClientError."""
    if not messages:
        raise invalid("messages must not be empty", "messages")
    for number, message in enumerate(messages):
        path = f"messages[{number}]"
        role = message.get("role")
        if not isinstance(role, str) or role.lower() not in ROLES:
            raise invalid(f"{path}: role must be one of {', '.join(ROLES)}, not {str(role)[:40]!r}", f"{path}.role")
        message["role"] = role = role.lower()
        if isinstance(calls := message.get("tool_calls"), list):
            _normalise_calls(calls)
        content = message.get("content")
        if isinstance(content, list):
            message["content"] = [_normalise_part(part, path) for part in content]
        elif content is None and role == "user":
            raise invalid(f"{path}: content is missing", f"{path}.content")
        elif not isinstance(content, str | None):
            raise invalid(f"{path}: content must be a string or a list of parts", f"{path}.content")


def _normalise_part(part: Any, path: str) -> dict[str, Any]:
    if isinstance(part, MediaPart):
        return part
    kind = str(part.get("type")) if isinstance(part, dict) else type(part).__name__
    if media_kind := PART_KINDS.get(kind):
        if (media := read_part(part, media_kind)) is None:
            source = "input_audio.data" if kind == "input_audio" else f"{media_kind}_url.url"
            raise invalid(f"{path}: this part needs {source}", f"{path}.content")
        return media
    texts = {key: part[key] for key in _TEXT_KEYS.get(kind, ()) if isinstance(part.get(key), str)}
    if not texts:
        raise invalid(f"{path}: only parts with text or media are supported, not {kind[:40]!r}", f"{path}.content")
    return {"type": kind, **texts}


def _normalise_calls(calls: list[Any]) -> None:
    for call in calls:
        match call:
            case {"function": {"arguments": str(arguments)}}:
                call["function"]["arguments"] = _as_json_object(arguments)


def _as_json_object(arguments: str) -> str:
    """SGLang refuses any other arguments, so one cut or broken call would fail every later turn of its chat."""
    with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
        msgspec.json.decode(arguments, type=dict)
        return arguments
    with contextlib.suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(arguments, strict=False), dict):  # such as a raw line break in a string
            return msgspec.json.encode(value).decode()
    return "{}"


def tools_in(messages: list[dict[str, Any]]) -> list[Any]:
    """Return the tools that system messages declare, which the model may call like the request's own."""
    tool_lists = (message.get("tools") for message in messages if message["role"] in _ROLES_WITH_TOOLS)
    return [tool for tools in tool_lists if isinstance(tools, list) for tool in tools]
