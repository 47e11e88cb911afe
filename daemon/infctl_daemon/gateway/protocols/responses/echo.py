"""The fields of a request that its response repeats. The Open Responses schema requires them, set or not."""

from typing import Any

import msgspec

from infctl_daemon.gateway.protocols.responses.tools import Tool, plain_choice

_DEFAULTS: dict[str, Any] = {
    "background": False,
    "instructions": None,
    "max_output_tokens": None,
    "metadata": {},
    "parallel_tool_calls": True,
    "previous_response_id": None,
    "reasoning": {"effort": None, "summary": None},
    "store": True,
    "text": None,
    "tool_choice": "auto",
    "tools": [],
    "top_logprobs": 0,
    "truncation": "disabled",
    "user": None,
}
_WITHOUT_EFFECT = {
    "max_tool_calls": None,
    "prompt_cache_key": None,
    "safety_identifier": None,
    "service_tier": "default",
}
_SAMPLING_DEFAULTS = {"temperature": 1.0, "top_p": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}


def echo_of(body: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of a validated body, except those of `sampling_echo`."""
    echo = {name: default if (value := getattr(body, name)) is None else value for name, default in _DEFAULTS.items()}
    return echo | {
        **_WITHOUT_EFFECT,
        "text": {"format": _text_format(echo["text"].format if echo["text"] else None)},
        "tool_choice": _tool_choice(echo["tool_choice"] or "auto"),
        "tools": [_tool(tool) for tool in echo["tools"]],
    }


def sampling_echo(sampling: dict[str, Any]) -> dict[str, Any]:
    """Return the values in effect, which may be the model's defaults."""
    return {name: sampling.get(name, default) for name, default in _SAMPLING_DEFAULTS.items()}


def _text_format(text_format: dict[str, Any] | None) -> dict[str, Any]:
    if text_format is None:
        return {"type": "text"}
    if text_format["type"] != "json_schema":
        return text_format
    return {"name": "response", "description": None, **text_format, "strict": bool(text_format.get("strict"))}


def _tool_choice(choice: str | dict[str, Any]) -> str | dict[str, Any]:
    if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        return {**choice, "mode": choice.get("mode") or "auto"}
    return plain_choice(choice)


def _tool(tool: Tool) -> Tool:
    if tool["type"] != "function":
        return tool
    return {"description": None, "parameters": None, "strict": None, **tool}
