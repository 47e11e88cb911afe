"""Restores the values of tool calls that a parser has converted against the tool's schema (ADR 16).

In a format such as `<parameter=title>null</parameter>`, only the schema tells a string from a literal. Formats that
state a value's type, as JSON does, are left as the model wrote them.

Invariant: a value is only replaced by another reading of the same text. If this module reads the markup otherwise than
the parser did, the parser's value stays.
"""

from __future__ import annotations

import ast
import html
import json
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

MAX_SCHEMA_STEPS = 200  # for one value; references may form a cycle
_PARAMETER = re.compile(  # each form has two groups: the name and the value
    r"<parameter=([^<>]+)>\n?(.*?)\n?(?:</parameter>|(?=<parameter=|</function>|\Z))"
    r'|<(?:\w+:)?param(?:eter)? name="([^<>"]+)">(.*?)(?:</(?:\w+:)?param(?:eter)?>|\Z)'
    r"|<(?:arg|param)_key>([^<>]+)</\w+>\s*<\w+_value>(.*?)(?:</(?:arg|param)_value>|\Z)"
    r"|\]<\]minimax\[>\[<([\w.-]+)>(.*?)(?:(?=\]<\]minimax\[>\[)|\Z)",
    re.DOTALL,
)
_JSON_SYNTAX = re.compile(r'\\.?|["{}\[\]]', re.DOTALL)
_KEY = re.compile(r'[{,]?\s*"[^"\\]*":\s*')
_TAKEN_FOR_NULL = ("null", "none", "nil", "")
# These parsers raise for a union of types, or make any value of it null. For an object, they try JSON and then text.
_WITHOUT_UNIONS = ("hunyuan", "mimo", "minimax-m2")
_TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list,),
    "object": (dict,),
    "null": (type(None),),
}
_UNIONS = ("anyOf", "oneOf")
NOT_JSON: Any = object()


def read_json(text: str) -> Any:
    """Return the value of a JSON text, or NOT_JSON."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return NOT_JSON


def parameters_for_parser(parser: str, parameters: Any) -> Any:
    """Return a tool's parameters in a form with which the parser loses no value."""
    properties: dict[str, Any] = {}
    for key, schema in _properties(parameters).items():
        keywords = schema if isinstance(schema, dict) else {}
        types = _list(keywords.get("type"))
        if parser in _WITHOUT_UNIONS and (types or any(union in keywords for union in _UNIONS)):
            properties[key] = {"type": "object"}
        elif parser == "minimax-m3":  # it streams `null` as a string, and reads no types from `anyOf`
            branches = [branch.get("type") for branch in _list(keywords.get("anyOf")) if isinstance(branch, dict)]
            if "string" in types:
                properties[key] = {}
            elif branches and all(name in ("integer", "number", "boolean", "null") for name in branches):
                properties[key] = {"type": branches}
    return {**parameters, "properties": _properties(parameters) | properties} if properties else parameters


def restore_calls(calls: Iterable[tuple[str, str]], output: str, schemas: dict[str, Any]) -> list[tuple[str, str]]:
    """Correct the arguments of the calls that a parser has found in a whole output."""
    values = ValueRestorer(schemas)
    restored = []
    for name, arguments in calls:
        values.begin_call(name, output)
        restored.append((name, values.restore(arguments, output)))
    return restored


def ends_in_value(output: str) -> bool:
    """Tell whether the last parameter lacks its closing tag."""
    end = len(output.rstrip("\n"))
    return any(parameter.end(_value_group(parameter)) >= end for parameter in _PARAMETER.finditer(output))


class ValueRestorer:
    """Follows the calls of one answer. `output` is always all the text that the parser has got so far."""

    def __init__(self, schemas: dict[str, Any]) -> None:
        self._schemas = schemas
        self._schema: Any = None
        self._position = 0  # in the output, after the last name or value that was read
        self._written: dict[str, re.Match[str]] = {}
        self._is_following = False
        self._nesting = _Nesting()
        self._key = ""  # the last piece, if it was a key without its value

    def begin_call(self, name: str, output: str) -> None:
        mention = re.compile(rf"""[="'>.]\s*{re.escape(name)}(?=["']?\s*(?:[<>]|\Z))""").search(output, self._position)
        self._schema = self._schemas.get(name)
        self._written = {}
        self._nesting = _Nesting()
        self._key = ""
        self._is_following = mention is not None
        if mention:
            self._position = mention.end()

    def restore(self, piece: str, output: str) -> str:
        """Return the next piece of the call's arguments. A parser that converts a value sends it in one piece."""
        if not self._is_following:
            return piece
        is_in_value = self._nesting.is_in_value
        self._nesting.take(piece)
        key = self._key
        self._key = piece if not is_in_value and _KEY.fullmatch(piece) else ""
        if is_in_value:
            return piece
        restored = self._restore_members(key + piece, output)
        return restored[len(key) :] if restored.startswith(key) else piece

    def _restore_members(self, piece: str, output: str) -> str:
        start = 1 if piece.startswith(("{", ",")) else 0
        for end in (len(piece), len(piece) - 1) if piece.endswith("}") else (len(piece),):
            members = read_json("{" + piece[start:end] + "}")
            if members is not NOT_JSON:
                break
        else:
            return piece
        restored = {key: self._restore_value(key, value, output) for key, value in members.items()}
        if all(restored[key] is value for key, value in members.items()):
            return piece
        start = len(piece) - len(piece[start:].lstrip())
        return piece[:start] + json.dumps(restored, ensure_ascii=False)[1:-1] + piece[end:]

    def _restore_value(self, key: str, value: Any, output: str) -> Any:
        while key not in self._written:
            parameter = _PARAMETER.search(output, self._position)
            if parameter is None:
                self._is_following = False
                return value
            self._written[parameter[_value_group(parameter) - 1].strip()] = parameter
            self._position = parameter.end()
        parameter = self._written[key]
        text = parameter[_value_group(parameter)]
        if isinstance(value, str) and "&" in text:
            untrimmed = parameter[0].partition(">")[2].removesuffix("</parameter>")
            value = next((raw for raw in (text, untrimmed) if value != raw and value == html.unescape(raw)), value)
        return _choose_reading(text, value, partial(_allows_member, self._schema, key))


class _Nesting:
    """Follows a JSON object as it is streamed."""

    def __init__(self) -> None:
        self._depth = 0
        self._is_in_string = False
        self._backslash = ""  # with which the last piece ended

    @property
    def is_in_value(self) -> bool:
        return self._is_in_string or self._depth > 1

    def take(self, piece: str) -> None:
        symbol = ""
        for symbol in _JSON_SYNTAX.findall(self._backslash + piece):
            if symbol == '"':
                self._is_in_string = not self._is_in_string
            elif not self._is_in_string:
                self._depth += (symbol in "{[") - (symbol in "}]")
        self._backslash = symbol if symbol == "\\" else ""


def _value_group(parameter: re.Match[str]) -> int:
    return parameter.lastindex or 0


def _choose_reading(text: str, value: Any, allows: Callable[[Any], bool]) -> Any:
    """Return what `text` means. The parser has made `value` of it."""
    word = text.strip()
    is_verbatim = isinstance(value, str) and value.strip() == word
    if word == "null" and (is_verbatim or value in (None, "None")) and allows(None):
        allows_anything = allows(0) and allows([])
        return value if allows_anything else None
    if is_verbatim and allows(value):
        is_wrapped = text.startswith("\n") and text.rstrip(" ").endswith("\n")  # as some templates write values
        return text if len(text) > len(value) and not is_wrapped and allows(text) else value
    literals = _read_literals(word)
    if isinstance(value, str):
        is_rewritten = any(value in (str(literal), json.dumps(literal, ensure_ascii=False)) for literal in literals)
        is_wrong = is_verbatim or is_rewritten
    elif value is None:
        is_wrong = word.lower() in _TAKEN_FOR_NULL
    else:
        is_wrong = value in literals and not allows(value)
    return next(filter(allows, (text, *literals)), value) if is_wrong else value


def _read_literals(text: str) -> list[Any]:
    """Return the value of the text as JSON, or else as Python, if it has one."""
    value = read_json(text)
    if value is NOT_JSON:
        try:
            value = json.loads(json.dumps(ast.literal_eval(text)))
        except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            return []
    return [value]


def _allows_member(parameters: Any, key: str, value: Any) -> bool:
    return _Schema(parameters).allows(parameters, value, key)


class _Schema:
    """Answers one question about a tool's parameters. Only types and enums count, and what is unknown allows all."""

    def __init__(self, root: Any) -> None:
        self._root = root
        self._steps = 0

    def allows(self, schema: Any, value: Any, key: str | None = None) -> bool:
        """With a `key`, the schema is that of an object, and the value is that of its member."""
        self._steps += 1
        if not isinstance(schema, dict) or self._steps > MAX_SCHEMA_STEPS:
            return True
        if key is not None:
            if not self.allows(_properties(schema).get(key, schema.get("additionalProperties")), value):
                return False
        elif value is None and schema.get("nullable") is True:  # OpenAPI's spelling
            return True
        elif not _has_type(schema.get("type"), value) or not _is_listed(schema, value):
            return False
        for union in _UNIONS:
            branches = _list(schema.get(union))
            if key is not None:
                branches = [branch for branch in branches if key in _properties(self._target(branch) or branch)]
            if branches and not any(self.allows(branch, value, key) for branch in branches):
                return False
        return all(self.allows(part, value, key) for part in (self._target(schema), *_list(schema.get("allOf"))))

    def _target(self, schema: Any) -> Any:
        """Return what a schema refers to within the tool's parameters, or None."""
        reference = schema.get("$ref") if isinstance(schema, dict) else None
        if not isinstance(reference, str) or not reference.startswith("#"):
            return None
        target = self._root
        for name in reference.split("/")[1:]:
            target = target.get(name.replace("~1", "/").replace("~0", "~")) if isinstance(target, dict) else None
        return target


def _properties(schema: Any) -> dict[str, Any]:
    properties = schema.get("properties") if isinstance(schema, dict) else None
    return properties if isinstance(properties, dict) else {}


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _has_type(names: Any, value: Any) -> bool:
    names = names if isinstance(names, list) else [names]
    return any(str(name) not in _TYPES or type(value) in _TYPES[name] for name in names)


def _is_listed(schema: dict[str, Any], value: Any) -> bool:
    if "const" in schema:
        return bool(value == schema["const"])
    return value in (_list(schema.get("enum")) or [value])
