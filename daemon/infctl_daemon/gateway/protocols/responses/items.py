"""Translates input items to chat messages. As in SGLang, the items of one assistant turn become one message."""

import base64
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.additions import Tool, introduce_tools, name_of
from infctl_daemon.gateway.protocols.chat.image_parts import PART_KINDS, MediaPart, content_of, read_part
from infctl_daemon.gateway.protocols.responses.tools import chat_tools, function_name, objects
from infctl_daemon.gateway.request.response_options import Item

Message = dict[str, Any]
_ROLES = ("system", "developer", "user", "assistant")
_TEXT_FIELDS = {"input_text": "text", "output_text": "text", "text": "text", "refusal": "refusal"}
# Calls of built-in tools, from a conversation that began at another provider. A hosted one includes its result.
_CLIENT_CALLS = ("local_shell_call", "shell_call", "apply_patch_call", "computer_call", "tool_search_call")
_HOSTED_CALLS = ("web_search_call", "file_search_call", "code_interpreter_call", "mcp_call")
_OUTPUTS = ("function_call_output", "custom_tool_call_output", "local_shell_call_output", "shell_call_output",
            "apply_patch_call_output", "computer_call_output", "tool_search_output")  # fmt: skip
_ARGUMENT_FIELDS = ("action", "actions", "operation", "queries", "code")
_RESULT_FIELDS = ("output", "outputs", "results", "error", "status")
_TOOL_LISTS = ("additional_tools", "tool_search_output")
_MEDIA_KINDS = {**PART_KINDS, "computer_screenshot": "image"}
_REASONING_MARK = "infctl:"


def reference_of(item: Item) -> str | None:
    """Return the id that an item refers to, or None if it is no reference."""
    kind = item.get("type")
    is_bare_id = kind is None and set(item) - {"type"} == {"id"}
    return str(item.get("id")) if kind == "item_reference" or is_bare_id else None


def tools_in(items: list[Item]) -> list[dict[str, Any]]:
    """Return the tools that items add to those of the request. Raises ClientError."""
    lists = (objects(item.get("tools"), "input.tools") for item in items if item.get("type") in _TOOL_LISTS)
    return [tool for tools in lists for tool in tools]


def chat_messages(instructions: str | None, items: list[Item], earlier: int, added: dict[str, Tool]) -> list[Message]:
    """Translate a conversation whose first `earlier` items come from a stored response. Raises ClientError.

    Each of the `added` tools is defined after the item that adds it.
    """
    unseen = dict(added)
    messages: list[Message] = [{"role": "system", "content": instructions}] if instructions else []
    for number, item in enumerate(items, -earlier):
        for message in _translate_item(item, f"input[{number}]"):
            if message["role"] == "assistant" and messages and messages[-1]["role"] == "assistant":
                _extend_turn(messages[-1], message)
            else:
                messages.append(message)
        if unseen and item.get("type") in _TOOL_LISTS:
            tools, _ = chat_tools(tools_in([item]))
            messages += introduce_tools(map(name_of, tools), unseen)
    return messages


def _extend_turn(turn: Message, message: Message) -> None:
    for field, separator in (("content", "\n\n"), ("reasoning_content", "\n")):
        if text := message.get(field):
            turn[field] = turn[field] + separator + text if turn.get(field) else text
    if calls := message.get("tool_calls"):
        turn.setdefault("tool_calls", []).extend(calls)


def _translate_item(item: Item, path: str) -> list[Message]:
    kind = item.get("type") or "message"
    if kind == "message":
        return [_translate_message(item, path)]
    if kind == "reasoning":
        text = _read_reasoning(item, path)
        return [{"role": "assistant", "content": "", "reasoning_content": text}] if text else []
    if kind == "function_call":
        return [_call_message(item, function_name(item, path), item.get("arguments"), path)]
    if kind == "custom_tool_call":
        return [_call_message(item, function_name(item, path), {"input": item.get("input") or ""}, path)]
    if kind in _OUTPUTS:
        return [_tool_message(item, path)]
    if kind in _CLIENT_CALLS or kind in _HOSTED_CALLS:
        arguments = item.get("arguments") or {name: item[name] for name in _ARGUMENT_FIELDS if name in item}
        call = _call_message(item, str(item.get("name") or kind.removesuffix("_call")), arguments, path)
        return [call, _tool_message(item, path)] if kind in _HOSTED_CALLS else [call]
    if kind in ("additional_tools", "mcp_list_tools"):
        return []  # they list tools, and are no part of the conversation
    raise invalid(f"{path}: items of type {str(kind)[:40]!r} are not supported", f"{path}.type")


def _translate_message(item: Item, path: str) -> Message:
    role = item.get("role")
    content = item.get("content")
    if role not in _ROLES:
        raise invalid(f"{path}: role must be one of {', '.join(_ROLES)}, not {str(role)[:40]!r}", f"{path}.role")
    if content is None and role == "assistant":
        content = ""
    path += ".content"
    if role == "user" and not isinstance(content, str):
        return {
            "role": role,
            "content": content_of([_read_media(part) or _read_text(part, path) for part in objects(content, path)]),
        }
    texts = [content] if isinstance(content, str) else [_read_text(part, path) for part in objects(content, path)]
    if role in ("system", "developer"):
        label = "Developer instructions:\n" if role == "developer" else ""  # as in SGLang: few templates know the role
        return {"role": "system", "content": label + "\n\n".join(texts)}
    return {"role": role, "content": "".join(texts)}


def _read_media(part: Any) -> MediaPart | None:
    kind = _MEDIA_KINDS.get(str(part.get("type"))) if isinstance(part, dict) else None
    return read_part(part, kind) if kind else None


def inline_images(items: list[Item], data: dict[str, str]) -> None:
    """Replace media URLs by their `data` in place, so that a stored conversation does not depend on their hosts."""
    for item in items:
        for content in map(item.get, ("content", *_RESULT_FIELDS)):
            for part in content if isinstance(content, list) else [content]:
                if part and (media := _read_media(part)) and (url := data.get(media.source)):
                    name = media["type"]
                    part[name] = {**part[name], "url": url} if isinstance(part.get(name), dict) else url


def _read_text(part: dict[str, Any], path: str) -> str:
    kind = str(part.get("type"))
    if kind in _MEDIA_KINDS:
        raise invalid(f"{path}: media must be in a user message, and have a source such as image_url", path)
    if kind not in _TEXT_FIELDS:
        raise invalid(f"{path}: only text and media parts are supported, not {kind[:40]!r}", path)
    if not isinstance(text := part.get(_TEXT_FIELDS[kind]), str):
        raise invalid(f"{path}: {_TEXT_FIELDS[kind]} must be a string", path)
    return text


def _call_message(item: Item, name: str, arguments: Any, path: str) -> Message:
    text = arguments if isinstance(arguments, str) else msgspec.json.encode(arguments).decode()
    call = {"id": _call_id(item, path), "type": "function", "function": {"name": name, "arguments": text}}
    return {"role": "assistant", "content": "", "tool_calls": [call]}


def _call_id(item: Item, path: str) -> str:
    if not isinstance(call_id := item.get("call_id") or item.get("id"), str):
        raise invalid(f"{path}: call_id must be a string", f"{path}.call_id")
    return call_id


def _tool_message(item: Item, path: str) -> Message:
    output = next((item[name] for name in _RESULT_FIELDS if item.get(name) is not None), "")
    parts = [_read_media(part) or _result_text(part) for part in (output if isinstance(output, list) else [output])]
    texts = [part for part in parts if isinstance(part, str)]
    content = "".join(texts) if len(texts) == len(parts) else content_of(parts)
    return {"role": "tool", "tool_call_id": _call_id(item, path), "content": content}


def _result_text(part: Any) -> str:
    """Files become a note. An error would end the conversation, because an agent cannot take a result back."""
    if isinstance(part, str):
        return part
    kind = part.get("type") if isinstance(part, dict) else None
    if kind in (*_MEDIA_KINDS, "input_file"):
        return f"[{kind} omitted: unsupported content]"
    if kind in ("input_text", "output_text", "text") and isinstance(text := part.get("text"), str):
        return text
    return msgspec.json.encode(part).decode()


def _read_reasoning(item: Item, path: str) -> str:
    """Return the fullest form of the reasoning that the client kept."""
    content, summary = (
        "\n".join(str(part.get("text") or "") for part in objects(item.get(name) or [], f"{path}.{name}"))
        for name in ("content", "summary")
    )
    return content or _unpack_reasoning(item.get("encrypted_content")) or summary


def pack_reasoning(reasoning: str) -> str:
    """Return the `encrypted_content` of a reasoning item. It is only encoded: the item has the same text in clear."""
    return _REASONING_MARK + base64.b64encode(reasoning.encode()).decode()


def _unpack_reasoning(encoded: Any) -> str:
    if not isinstance(encoded, str) or not encoded.startswith(_REASONING_MARK):
        return ""  # another provider's
    try:
        return base64.b64decode(encoded.removeprefix(_REASONING_MARK)).decode()
    except ValueError:
        return ""
