"""A value in a format without types gets the type that its tool's schema allows."""

import json

import pytest

from infctl_engine.tool_values import ValueRestorer, restore_calls

STRING = {"type": "string"}
OPTIONAL = {"anyOf": [STRING, {"type": "null"}]}
DEFINITIONS = {"Word": STRING, "Loop": {"anyOf": [{"$ref": "#/$defs/Loop"}] * 2}}


def call(text):
    return f"<tool_call>\n<function=set>\n<parameter=a>\n{text}\n</parameter>\n</function>\n</tool_call>"


def schemas(schema):
    return {"set": {"properties": {"a": schema}, "$defs": DEFINITIONS}}


@pytest.mark.parametrize(
    ("schema", "text", "parsed", "expected"),
    [
        (STRING, "null", None, "null"),
        (STRING, "3.10", 3.1, "3.10"),
        (STRING, "3.10", "3.1", "3.10"),
        (STRING, '"a"', "a", '"a"'),
        (STRING, "a &amp; b", "a & b", "a &amp; b"),
        ({"$ref": "#/$defs/Word"}, "true", True, "true"),
        ({"allOf": [STRING]}, "NULL", None, "NULL"),
        ({"enum": ["none", "all"]}, "none", None, "none"),
        ({"enum": ["some", "all"]}, "null", None, None),
        ({"enum": ["some", "all"]}, '"all"', "all", "all"),
        (OPTIONAL, "null", None, None),
        (OPTIONAL, "null", "null", None),
        (OPTIONAL, "NULL", None, "NULL"),
        (STRING | {"nullable": True}, "null", None, None),
        ({"type": ["integer", "null"]}, "7", "7", 7),
        ({"type": ["integer", "string"]}, "7", 7, 7),
        ({"type": "boolean"}, "TRUE", True, True),
        ({}, "null", None, None),
        ({}, "3.10", 3.1, 3.1),
        ({"$ref": "#/$defs/Loop"}, "null", None, None),
        ({"type": [[]], "enum": 1, "anyOf": {}, "$ref": 1}, "7", 7, 7),
        (STRING, "the parser has read other text", None, None),
    ],
)
def test_value_follows_its_schema(schema, text, parsed, expected):
    calls = restore_calls([("set", json.dumps({"a": parsed}))], call(text), schemas(schema))
    assert calls == [("set", json.dumps({"a": expected}))]


def test_json_keeps_the_type_that_the_model_wrote():
    output = '<tool_call>{"name": "set", "arguments": {"a": null}}</tool_call>'
    assert restore_calls([("set", '{"a":null}')], output, schemas(STRING)) == [("set", '{"a":null}')]


def test_value_after_one_that_was_streamed_in_pieces():
    output = call("true").replace("<parameter=a>", '<parameter=b>"a": 1</parameter><parameter=a>')
    values = ValueRestorer(schemas(STRING))
    values.begin_call("set", output)
    pieces = ('{"b": "', "\\", '"a\\": 1', '"', ', "a": ', "true", "}")
    assert json.loads("".join(values.restore(piece, output) for piece in pieces)) == {"b": '"a": 1', "a": "true"}


def test_each_streamed_call_gets_its_own_value():
    output = call("null") + call("NULL")
    values = ValueRestorer(schemas(STRING))
    for word in ("null", "NULL"):
        values.begin_call("set", output)
        assert "".join(values.restore(piece, output) for piece in ("{", '"a": null', "}")) == f'{{"a": "{word}"}}'
