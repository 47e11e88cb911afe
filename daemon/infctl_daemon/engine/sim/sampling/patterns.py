"""Translate a request's grammar into a regular expression for some of the texts that it allows.

Only common constructs are translated. Any other raises ValueError, and the simulator then ignores the grammar.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
_SCALARS = {
    "string": '"[a-z]{12,24}"',
    "integer": "[1-9][0-9]{0,3}",
    "number": r"[1-9][0-9]{0,3}\.[0-9]",
    "boolean": "(true|false)",
    "null": "null",
}
_EBNF_PART = re.compile(r'"(?:\\.|[^"\\])*"|\[(?:\\.|[^\]\\])*\]|\{[\d,]+\}|[\w-]+|\S')


def pattern_of(params: Mapping[str, Any]) -> str:
    """Return the pattern for the grammar in `sampling_params`. Raises ValueError."""
    try:
        if text := params.get("json_schema"):
            return _schema_pattern(schema := json.loads(text), schema)
        if text := params.get("ebnf"):
            _, *parts = re.split(r"(?m)^\s*([\w-]+)\s*::=", text)
            return _rule_pattern("root", dict(zip(parts[::2], parts[1::2], strict=True)))
        if text := params.get("structural_tag"):
            return _tag_pattern(json.loads(text)["format"])
    except (AttributeError, LookupError, RecursionError, TypeError) as error:
        raise ValueError(repr(error)) from error
    if isinstance(text := params.get("regex"), str) and text:
        return text
    raise ValueError("no grammar")


def _either(patterns: list[str]) -> str:
    return f"({'|'.join(patterns)})"


def _schema_pattern(schema: dict[str, Any], root: dict[str, Any]) -> str:
    if "$ref" in schema:
        return _schema_pattern(root["$defs"][schema["$ref"].rpartition("/")[2]], root)
    if "const" in schema or "enum" in schema:
        return _either([re.escape(json.dumps(value)) for value in schema.get("enum") or [schema["const"]]])
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return _either([_schema_pattern(option, root) for option in options])
    kind = schema.get("type", "object")
    if kind == "array":
        item = _schema_pattern(schema.get("items") or {"type": "string"}, root)
        min_items = max(1, schema.get("minItems", 1))
        return rf"\[{item}(, {item}){{{min_items - 1},{schema.get('maxItems', min_items + 1) - 1}}}\]"
    if kind == "object":
        fields = schema.get("properties", {"answer": {"type": "string"}})
        members = (f"{re.escape(json.dumps(name))}: {_schema_pattern(value, root)}" for name, value in fields.items())
        return rf"\{{{', '.join(members)}\}}"
    return f'"({schema["pattern"]})"' if schema.get("pattern") else _SCALARS[kind]


def _rule_pattern(name: str, rules: Mapping[str, str]) -> str:
    pattern = ""
    for part in _EBNF_PART.findall(rules[name]):
        if part[0] == '"':
            pattern += f"({re.escape(json.loads(part))})"
        else:
            pattern += _rule_pattern(part, rules) if part[0].isalpha() else part
    return f"({pattern})"


def _tag_pattern(form: dict[str, Any]) -> str:
    match form["type"]:
        case "const_string":
            return re.escape(str(form["value"]))
        case "regex":
            return f"({form['pattern']})"
        case "json_schema":
            return _schema_pattern(form["json_schema"], form["json_schema"])
        case "sequence":
            return "".join(map(_tag_pattern, form["elements"]))
        case "tag":
            return _tag_pattern(form["content"]).join(map(re.escape, (form["begin"], form["end"])))
    raise ValueError(f"format {form['type']}")
