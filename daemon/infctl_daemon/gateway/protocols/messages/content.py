"""Converts Anthropic's system prompt and content blocks to the messages of a chat template."""

import json
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Literal

from msgspec import Struct

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.additions import Tool, introduce_tools, with_system_as_notes
from infctl_daemon.gateway.protocols.chat.image_parts import MediaPart, content_of

# Claude Code starts its system prompt with this block, which changes with each request and would defeat prefix caches.
BILLING_HEADER = "x-anthropic-billing-header:"
REMINDER = "<system-reminder>"  # how its own notes begin, which it sends as the user


class Text(Struct, tag="text"):
    text: str


class ImageSource(Struct):
    """The format is read from the data, so `media_type` is ignored."""

    data: str | None = None
    url: str | None = None


class Image(Struct, tag="image"):
    source: ImageSource | None = None


class DocumentSource(Struct):
    type: str
    data: str | None = None
    content: str | list[Text | Image] | None = None


class Document(Struct, tag="document"):
    source: DocumentSource
    title: str | None = None
    context: str | None = None


class SearchResult(Struct, tag="search_result"):
    title: str | None = None
    source: str | dict[str, Any] | None = None
    content: list[Text] | None = None


class ToolReference(Struct, tag="tool_reference"):
    tool_name: str | None = None
    name: str | None = None


Readable = Text | Image | Document | SearchResult | ToolReference


class ToolUse(Struct, tag="tool_use"):
    id: str
    name: str
    input: Any = None  # an object, unless the model broke the call


class ToolResult(Struct, tag="tool_result"):
    tool_use_id: str | None = None
    id: str | None = None  # SGLang's other name for `tool_use_id`
    content: str | list[Readable] | None = None


class Thinking(Struct, tag="thinking"):
    thinking: str


class RedactedThinking(Struct, tag="redacted_thinking"):
    """Only Anthropic can decrypt it, so it is left out of the prompt."""


Block = Readable | ToolUse | ToolResult | Thinking | RedactedThinking


class Message(Struct):
    role: Literal["user", "assistant", "system"]
    content: str | list[Block]
    clear_at: Literal["next_user_message", "never"] | None = None


def chat_messages(
    system: str | list[Text] | None, messages: list[Message], deferred: dict[str, Tool]
) -> list[dict[str, Any]]:
    """Return the chat. A `deferred` tool is defined after the first reference to it. Raises ClientError."""
    unseen = dict(deferred)
    prompt = [block.text for block in _as_blocks(system) if isinstance(block, Text)]
    last_user = max((number for number, message in enumerate(messages) if message.role == "user"), default=-1)
    chat: list[dict[str, Any]] = []
    for number, message in enumerate(messages):
        blocks = _as_blocks(message.content)
        path = f"messages[{number}].content"
        if message.role == "user":
            _add_user_turn(chat, blocks, path)
            chat += introduce_tools(_list_references(blocks), unseen)
        elif message.role == "assistant":
            chat.append(_assistant_turn(blocks, path))
        elif message.clear_at != "next_user_message" or number > last_user:
            text = "\n".join(_read_text(block, path).strip() for block in blocks)
            if not chat:
                prompt.append(text)
            elif text:
                chat.append({"role": "system", "content": text})
    chat = with_system_as_notes(chat)
    prompt = [text.partition("\n")[2] if text.startswith(BILLING_HEADER) else text for text in prompt]
    system_text = "\n".join(filter(None, prompt))
    return [{"role": "system", "content": system_text}, *chat] if system_text.strip() else chat


def _as_blocks(content: str | Sequence[Block] | None) -> Sequence[Block]:
    return [Text(content)] if isinstance(content, str) else content or ()


def _add_user_turn(chat: list[dict[str, Any]], blocks: Sequence[Block], path: str) -> None:
    """Add a message for each tool result, and one for each run of other blocks.

    Reminders after a tool result are no user message: at one of those, many templates drop all earlier reasoning.
    """
    for is_result, run in groupby(blocks, lambda block: isinstance(block, ToolResult)):
        if is_result:
            chat += [_tool_message(block) for block in run if isinstance(block, ToolResult)]
            continue
        parts = [_read_image(block) or _read_text(block, path) for block in run]
        reminders = [part for part in parts if isinstance(part, str) and part.startswith(REMINDER)]
        last_role = next((message["role"] for message in reversed(chat) if message["role"] != "system"), None)
        if last_role == "tool" and reminders == parts:
            chat.append({"role": "system", "content": "\n".join(reminders)})
        else:
            chat.append({"role": "user", "content": content_of(parts)})


def _list_references(blocks: Sequence[Block]) -> list[str]:
    names = []
    for block in blocks:
        if isinstance(block, ToolResult):
            names += _list_references(_as_blocks(block.content))
        elif isinstance(block, ToolReference):
            names.append(block.tool_name or block.name or "")
    return names


def _tool_message(result: ToolResult) -> dict[str, Any]:
    """An agent cannot take a result out of its history, so a PDF in it becomes a note instead of an error."""
    parts = [_read_image(block) or _try_read_text(block) for block in _as_blocks(result.content)]
    content = ["[omitted: unsupported content]" if part is None else part for part in parts if part != ""]
    return {"role": "tool", "tool_call_id": result.tool_use_id or result.id or "", "content": content_of(content)}


def _assistant_turn(blocks: Sequence[Block], path: str) -> dict[str, Any]:
    texts = []
    thoughts = []
    calls = []
    for block in blocks:
        if isinstance(block, ToolUse):
            arguments = block.input if isinstance(block.input, str) else json.dumps(block.input or {})
            function = {"name": block.name, "arguments": arguments}
            calls.append({"id": block.id, "type": "function", "function": function})
        elif isinstance(block, Thinking):
            thoughts.append(block.thinking)
        elif not isinstance(block, RedactedThinking):
            texts.append(_read_text(block, path))
    message: dict[str, Any] = {"role": "assistant", "content": "".join(texts) if texts or not calls else None}
    if any(thoughts):
        message["reasoning_content"] = "\n".join(filter(None, thoughts))
    return {**message, "tool_calls": calls} if calls else message


def _read_image(block: Block) -> MediaPart | None:
    source = block.source if isinstance(block, Image) else None
    return MediaPart(data_or_url) if source and (data_or_url := source.data or source.url) else None


def _read_text(block: Block, path: str) -> str:
    """Return the text of a block. Raises ClientError if it has none."""
    if (text := _try_read_text(block)) is not None:
        return text
    kind = block.__struct_config__.tag
    if isinstance(block, Document):
        raise invalid(f"{path}: only documents of text are supported", path)
    if isinstance(block, Image):
        raise invalid(f"{path}: an image must be in a user message, and have a base64 or url source", path)
    raise invalid(f"{path}: a message of this role cannot have a {kind} block", path)


def _try_read_text(block: Block) -> str | None:
    match block:
        case Text(text):
            return text
        case ToolReference(tool_name, name):
            return f"Tool available: {tool_name or name}"
        case SearchResult(title, source, content):
            origin = source.get("url") or source.get("text") if isinstance(source, dict) else source
            return _format_fields(Title=title, Source=origin, Content="\n".join(part.text for part in content or ()))
        case Document(source, title, context) if source.type in ("text", "content"):
            parts = _as_blocks(source.data or source.content)
            texts = [part.text for part in parts if isinstance(part, Text)]
            if len(texts) == len(parts):
                return _format_fields(Title=title, Context=context, Content="\n".join(texts))
    return None


def _format_fields(**fields: Any) -> str:
    return "\n".join(f"{label}: {value}" for label, value in fields.items() if value)
