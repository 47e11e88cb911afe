"""System messages and tools that a client adds in the middle of a conversation.

Invariant: each is shown where it was added. At the start of the prompt, it would cost the whole cached context.
"""

from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import Any

import msgspec

from infctl_daemon.gateway.protocols.chat.image_parts import Message, content_of

Tool = dict[str, Any]
_ROLES_WITH_NOTES = ("user", "tool")


def with_system_as_notes(messages: list[Message]) -> list[Message]:
    """Return the chat for a template that takes one system message, at the start.

    A later one becomes a note in a neighbouring message, because many templates require that the roles alternate.
    """
    leading = list(takewhile(lambda message: message["role"] == "system", messages))
    system_text = "\n\n".join(message["content"] for message in leading)
    chat = [{**leading[0], "content": system_text}] if leading else []
    notes = ""  # that follow an assistant's message, and so go into the next one
    for message in messages[len(leading) :]:
        if message["role"] == "system":
            note = _tag(message["content"])
            if chat[-1]["role"] in _ROLES_WITH_NOTES:
                chat[-1] = {**chat[-1], "content": _join(chat[-1]["content"], note)}
            else:
                notes = _join(notes, note)
            continue
        if notes and message["role"] in _ROLES_WITH_NOTES:
            chat.append({**message, "content": _join(notes, message["content"])})
        elif notes:
            chat += [{"role": "user", "content": notes}, message]
        else:
            chat.append(message)
        notes = ""
    return [*chat, {"role": "user", "content": notes}] if notes else chat


def _tag(text: str) -> str:
    return text if text.startswith("<system") else f"<system>{text}</system>"


def _join(*contents: Any) -> Any:
    """Join the contents of messages, each of which is a text or a list of parts."""
    if all(isinstance(content, str) for content in contents):
        return "\n\n".join(filter(None, contents))
    return content_of([part for content in contents for part in ([content] if isinstance(content, str) else content)])


def name_of(tool: Tool) -> str:
    return str(tool["function"]["name"])


def introduce_tools(names: Iterable[str], unseen: dict[str, Tool]) -> list[Message]:
    """Take the named tools out of `unseen`, and return a system message that defines them; none if there are none."""
    definitions = [msgspec.json.encode(unseen.pop(name)).decode() for name in names if name in unseen]
    text = "\n".join(["You can now call these tools too:", *definitions])
    return [{"role": "system", "content": text}] if definitions else []


def withhold_tools(messages: list[Message], tools: list[Tool], names: Collection[str], *, is_named: bool) -> list[Tool]:
    """Move the tools with these `names` into the first message, where SGLang's parsers find them. Return the others.

    A template lists only the returned ones. It explains how to call tools only if there is one, and lists only the tool
    that a `tool_choice` has named. A new system message would replace its default one. In these cases, all stay.
    """
    listed = [tool for tool in tools if name_of(tool) not in names]
    has_system = bool(messages) and messages[0]["role"] == "system"
    if len(listed) in (0, len(tools)) or is_named or not has_system:
        return tools
    messages[0]["tools"] = [tool for tool in tools if name_of(tool) in names]
    return listed
