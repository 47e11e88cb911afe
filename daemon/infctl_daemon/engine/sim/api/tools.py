"""Check that a tool's parameters are a JSON schema, as SGLang 0.5.23 does for chats.

Only common mistakes are checked, recursively: type names, `properties`, `required` and `enum`. Like SGLang, it accepts
type names from databases and languages (varchar, int32, list[str]).
"""

from typing import Any

from infctl.domain.parsing.tool_schema import SCHEMA_LISTS, SCHEMAS_BY_NAME, standard_type, subschemas


def refusal(tools: list[Any]) -> str:
    """The first tool's problem in SGLang's words; "" where there is none."""
    for number, tool in enumerate(tools):
        function = tool.get("function") if isinstance(tool, dict) else None
        parameters = function.get("parameters") if isinstance(function, dict) else None
        if parameters is None:
            continue
        try:
            problem = _schema_problem(parameters)
        except RecursionError:
            return f"Tool {number} function 'parameters' schema is too deeply nested or contains a cycle."
        if problem:
            return f"Tool {number} function has invalid 'parameters' schema: {problem}"
    return ""


def _schema_problem(schema: Any) -> str:
    if isinstance(schema, bool):
        return ""
    if not isinstance(schema, dict):
        return f"{schema!r} is not of type 'object', 'boolean'"
    return (
        _type_problem(schema.get("type"))
        or _container_problem(schema)
        or next(filter(None, map(_schema_problem, subschemas(schema))), "")
    )


def _type_problem(declared: Any) -> str:
    names = declared if isinstance(declared, list) else [declared]
    known = all(name is None or standard_type(name) for name in names)
    return "" if known and declared != [] else f"{declared!r} is not valid under any of the given schemas"


def _container_problem(schema: dict[str, Any]) -> str:
    for key in ("required", "enum", *SCHEMA_LISTS):
        if key in schema and not isinstance(schema[key], list):
            return f"{schema[key]!r} is not of type 'array'"
    for key in SCHEMAS_BY_NAME:
        if key in schema and not isinstance(schema[key], dict):
            return f"{schema[key]!r} is not of type 'object'"
    bad_name = next((name for name in schema.get("required", []) if not isinstance(name, str)), None)
    return f"{bad_name!r} is not of type 'string'" if bad_name is not None else ""
