"""Normalises a tool's parameters as SGLang does before it builds a grammar from them."""

import json
import re
from collections.abc import Iterator
from typing import Any

# Schemas that were exported from a database or a programming language use its type names.
_TYPE_NAMES = {
    "string": "string|str|text|(var)?char|enum|uuid|date|(date)?time|timestamp|(var)?binary|blob|bytea|bytes",
    "integer": r"integer|(big|small|tiny)int|(u?int|long|short|unsigned)([\d\[<\s].*)?",
    "number": r"number|double|decimal|real|numeric|(num|float)([\d\[<\s].*)?",
    "boolean": "boolean|bool",
    "array": r"array|arr|tuple|set|list([\d\[<\s].*)?",
    "object": r"object|map|dict([\d\[<\s].*)?",
    "null": "null",
}
_TYPES = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in _TYPE_NAMES.items()))
_DEFINITIONS = ("$defs", "definitions")
SCHEMAS_BY_NAME = ("properties", "patternProperties", "dependentSchemas", *_DEFINITIONS)
SCHEMA_LISTS = ("anyOf", "oneOf", "allOf", "prefixItems")
_SINGLE = ("items", "additionalProperties", "not", "if", "then", "else", "contains", "propertyNames")


def standard_type(name: Any) -> str | None:
    """Return JSON Schema's name for a type such as `varchar(20)` or `list[str]`, or None if it has none."""
    match = _TYPES.fullmatch(name.partition("(")[0].strip().lower()) if isinstance(name, str) else None
    return match.lastgroup if match else None


def subschemas(schema: dict[str, Any]) -> Iterator[Any]:
    """Yield the schemas directly inside one."""
    for key, value in schema.items():
        if key in SCHEMAS_BY_NAME and isinstance(value, dict):
            yield from value.values()
        elif key in SCHEMA_LISTS and isinstance(value, list):
            yield from value
        elif key in _SINGLE:
            yield value


def parameters_of(function: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a function's parameters with standard type names, and the definitions in use at the root."""
    parameters = function.get("parameters")
    root: dict[str, Any] = json.loads(json.dumps(parameters)) if isinstance(parameters, dict) else {}
    schemas = [root]
    for schema in schemas:
        schemas += [child for child in subschemas(schema) if isinstance(child, dict)]
        if isinstance(kind := schema.get("type"), list):
            schema["type"] = [standard_type(name) or name for name in kind]
        elif kind is not None:
            schema["type"] = standard_type(kind) or kind
    references = {str(schema["$ref"]) for schema in schemas if "$ref" in schema}
    for key in _DEFINITIONS:
        nested = (schema[key] for schema in schemas if isinstance(schema.get(key), dict))
        definitions = {name: definition for table in nested for name, definition in table.items()}
        used = {name: definition for name, definition in definitions.items() if f"#/{key}/{name}" in references}
        if used:
            root.setdefault(key, used)
    return root
