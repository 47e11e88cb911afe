"""Builds the JSON schema that forces a tool call (`tool_choice`), as SGLang does, and reads such calls."""

import json
from collections.abc import Sequence
from typing import Any

from infctl.domain.parsing.tool_schema import parameters_of


def schema_of_calls(tools: Sequence[dict[str, Any]], *, several: bool) -> dict[str, Any]:
    """Return the schema for a list of calls, limited to one unless `several`. Raises ValueError.

    `$defs` move to the root, where each tool's references resolve.
    """
    functions = [(tool["function"]["name"], parameters_of(tool["function"])) for tool in tools]
    schema: dict[str, Any] = {
        "type": "array",
        "minItems": 1,
        "items": {"type": "object", "anyOf": [_call_schema(*function) for function in functions]},
    }
    if not several:
        schema["maxItems"] = 1
    definitions: dict[str, Any] = {}
    for _, parameters in functions:
        tool_definitions = parameters.get("$defs")
        for name, definition in tool_definitions.items() if isinstance(tool_definitions, dict) else ():
            if definitions.setdefault(name, definition) != definition:
                raise ValueError(f"two tools define {name!r} differently")
    return {**schema, "$defs": definitions} if definitions else schema


def read_forced_calls(text: str) -> tuple[str, list[tuple[str, str]]]:
    """Return the content and the calls in the output of that schema. SGLang has no route for this."""
    try:
        value, _ = json.JSONDecoder().raw_decode(text.lstrip())  # an end token may follow, as with `no_stop_trim`
        calls = value if isinstance(value, list) else [value]
        return "", [(str(call["name"]), json.dumps(call.get("parameters", {}), ensure_ascii=False)) for call in calls]
    except ValueError, TypeError, KeyError, RecursionError:
        return text, []


def _call_schema(name: str, parameters: dict[str, Any]) -> dict[str, Any]:
    return {
        "properties": {
            "name": {"type": "string", "enum": [name]},
            "parameters": parameters or {"type": "object", "properties": {}},
        },
        "required": ["name", "parameters"],
    }
