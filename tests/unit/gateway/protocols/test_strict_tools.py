"""What `strict` and `parallel_tool_calls: false` make of an unforced request, in each chat API."""

import json

import pytest
from msgspec.structs import replace

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.messages.request import read_messages
from tests.unit.gateway.protocols.test_chat_request import ENDPOINT, TOKENIZER, USER, chat
from tests.unit.gateway.protocols.test_responses_request import translated

SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
FUNCTIONS = [{"name": "look", "parameters": SCHEMA, "strict": True}, {"name": "wait", "parameters": SCHEMA}]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]


def batch_of(request, parser="qwen25", **known):
    return request.batch([1], replace(ENDPOINT, tool_call_parser=parser, **known), TOKENIZER)


def in_each_api():
    tools = [{"name": one["name"], "input_schema": SCHEMA, "strict": one.get("strict")} for one in FUNCTIONS]
    choice = {"type": "auto", "disable_parallel_tool_use": True}
    yield chat(tools=TOOLS, parallel_tool_calls=False)
    yield translated(tools=[{"type": "function", **one} for one in FUNCTIONS], parallel_tool_calls=False)
    yield read_messages(
        json.dumps({"messages": [USER], "max_tokens": 9, "tools": tools, "tool_choice": choice}).encode()
    )


@pytest.mark.parametrize("request_", list(in_each_api()))
def test_only_strict_tools_are_held_to_their_schemas_and_only_after_the_reasoning(request_):
    batch = batch_of(request_, reasoning_parser="deepseek-r1")
    (generation,) = batch.answers
    tag = json.loads(generation.sampling["structural_tag"])
    assert [one["schema"] for one in tag["structures"]] == [SCHEMA, {}] and tag["triggers"] == ["<tool_call>"]
    assert generation.extra["require_reasoning"] and batch.parsing.single and batch.ignored == []
    assert "structural_tag" not in batch_of(request_, "pythonic").answers[0].sampling  # another variant of the model


@pytest.mark.parametrize(
    ("parser", "fields", "ignored"),
    [
        ("pythonic", {}, ["strict"]),
        ("", {}, ["strict", "parallel_tool_calls"]),
        ("qwen", {"response_format": {"type": "json_object"}}, ["strict"]),
        ("qwen", {"tools": TOOLS[1:]}, []),
        ("qwen", {"tool_choice": "none"}, []),
        ("", {"tool_choice": "required"}, []),
    ],
)
def test_a_request_without_the_tag_is_served_and_names_what_is_not_enforced(parser, fields, ignored):
    batch = batch_of(chat(**{"tools": TOOLS, "parallel_tool_calls": False, **fields}), parser)
    assert "structural_tag" not in batch.answers[0].sampling and batch.ignored == ignored


def test_the_responses_api_also_names_a_request_id():
    request = translated(tools=[{"type": "function", **FUNCTIONS[0]}], request_id="mine")
    assert batch_of(request, "pythonic").ignored == ["strict", "request_id"]


def test_the_tag_has_the_size_limit_of_any_grammar():
    large = {"type": "function", "function": {**FUNCTIONS[0], "parameters": {"enum": ["x" * 2**20]}}}
    with pytest.raises(ClientError, match="structural_tag has"):
        batch_of(chat(tools=[large]))
