"""Translates the tools of a Responses request to chat functions.

A custom tool becomes a function with one string argument, and a namespace one function per member. Built-in tools are
left out: the gateway runs none, and the model does not know their schemas.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.hosted_tools import forced_tool_error

Tool = dict[str, Any]
_MODES = ("auto", "none", "required")
_CALL_TYPES = {"function": "function_call", "custom": "custom_tool_call"}
_CUSTOM_PARAMETERS = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}


def function_name(function: dict[str, Any], path: str) -> str:
    """Return the name by which the model knows a tool, or the tool of a call. Raises ClientError."""
    name = function.get("name")
    namespace = function.get("namespace") or ""
    if not name or not isinstance(name, str) or not isinstance(namespace, str):
        raise invalid(f"{path}: name is required, and name and namespace must be strings", f"{path}.name")
    return f"{namespace}.{name}" if namespace else name


def chat_tools(tools: list[Tool]) -> tuple[list[Tool], dict[str, dict[str, str]]]:
    """Return the chat's tools, and `ResponseOptions.calls` for all but plain functions. Raises ClientError."""
    functions = {}
    calls = {}
    for path, tool in _flatten(tools):
        kind = tool.get("type")
        if not isinstance(kind, str) or kind in ("", "namespace"):
            raise invalid(
                f"{path}: type must be function, custom or a hosted tool", f"{path}.type", code="unsupported_tool"
            )
        if _is_hosted(tool):
            continue
        name = function_name(tool, path)
        functions[name] = {"type": "function", "function": {"name": name, **_definition(tool)}}
        if kind == "custom" or name != tool["name"]:
            names = {key: tool[key] for key in ("name", "namespace") if tool.get(key)}
            calls[name] = {"type": _CALL_TYPES[kind], **names}
    return list(functions.values()), calls


def hosted_types(tools: list[Tool]) -> list[str]:
    """Return the types of the tools that `chat_tools` leaves out."""
    return [tool["type"] for _, tool in _flatten(tools) if _is_hosted(tool)]


def _is_hosted(tool: Tool) -> bool:
    return isinstance(tool.get("type"), str) and tool["type"] not in (*_CALL_TYPES, "namespace")


def _flatten(tools: list[Tool]) -> Iterator[tuple[str, Tool]]:
    """Yield each tool, or each member of a namespace, with its place in the body."""
    for number, tool in enumerate(tools):
        path = f"tools[{number}]"
        if tool.get("type") != "namespace":
            yield path, tool
            continue
        namespace = function_name(tool, path)
        for index, member in enumerate(objects(tool.get("tools"), f"{path}.tools")):
            yield f"{path}.tools[{index}]", {"type": "function", **member, "namespace": namespace}


def _definition(tool: Tool) -> dict[str, Any]:
    if tool["type"] == "function":
        return {key: tool[key] for key in ("description", "parameters", "strict") if tool.get(key) is not None}
    description = str(tool.get("description") or "")
    input_format = tool.get("format")
    # a grammar cannot be enforced inside the model's call format
    if isinstance(input_format, dict) and input_format.get("type") == "grammar":
        description += (
            f"\n\nThe input must match this {input_format.get('syntax')} grammar:\n{input_format.get('definition')}"
        )
    return {"description": description.strip(), "parameters": _CUSTOM_PARAMETERS}


def plain_choice(choice: str | dict[str, Any]) -> str | dict[str, Any]:
    """Return a mode that a client wrote as an object, such as `{"type": "auto"}`, as a string."""
    if isinstance(choice, dict) and choice.get("type") in _MODES:
        return str(choice["type"])
    return choice


def chat_choice(
    choice: str | dict[str, Any], tools: list[Tool], hosted: list[str]
) -> tuple[str | dict[str, Any], list[Tool]]:
    """Return the chat's `tool_choice` and the tools that it leaves. Raises ClientError.

    `hosted` are the types of the tools that were left out.
    """
    choice = plain_choice(choice)
    if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        path = "tool_choice.tools"
        allowed = objects(choice.get("tools"), path)
        names = {function_name(tool, path) for tool in allowed if not _is_hosted(tool)}
        hosted = [tool["type"] for tool in allowed if _is_hosted(tool)]
        tools = [tool for tool in tools if tool["function"]["name"] in names]
        choice = "required" if choice.get("mode") == "required" else "auto"
    if choice == "required" and hosted and not tools:
        raise forced_tool_error(hosted[0])
    if choice in _MODES:
        return choice, tools
    if isinstance(choice, dict) and choice.get("type") in ("function", "custom"):
        function = choice["function"] if isinstance(choice.get("function"), dict) else choice  # as in a chat
        return {"type": "function", "function": {"name": function_name(function, "tool_choice")}}, tools
    if isinstance(choice, dict) and _is_hosted(choice):
        raise forced_tool_error(choice["type"])
    raise invalid(
        "tool_choice must be auto, none, required, allowed_tools, or a function or custom tool", "tool_choice"
    )


def custom_input(arguments: str) -> str:
    """Return the input in the arguments of a custom tool's call; all of them if they have another shape."""
    try:
        (text,) = msgspec.json.decode(arguments, type=dict[str, str]).values()
    except msgspec.MsgspecError, ValueError, RecursionError:
        return arguments
    return text


def objects(value: Any, path: str) -> list[dict[str, Any]]:
    """Return `value` if it is a list of objects. Raises ClientError."""
    if not isinstance(value, list) or not all(isinstance(element, dict) for element in value):
        raise invalid(f"{path} must be a list of objects", path)
    return value
