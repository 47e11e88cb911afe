"""What `strict` and `parallel_tool_calls: false` make of an unforced request, in each chat API."""

import json

import pytest
from msgspec.structs import replace

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.engine_chat import engine_batch, render_request
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.messages.request import read_messages
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import MAX_SETTINGS_BYTES
from infctl_engine.protocol import Rendered
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.protocols.chats import ENDPOINT, USER, chat
from tests.unit.gateway.protocols.responses_bodies import translated

SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
FUNCTIONS = [{"name": "look", "parameters": SCHEMA, "strict": True}, {"name": "wait", "parameters": SCHEMA}]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]


def batch_of(request, parser="qwen25", **fields):
    return fallback_batch(request, [1], ServedVariant(replace(ENDPOINT, tool_call_parser=parser, **fields), TOKENIZER))


def in_each_api():
    tools = [
        {"name": function["name"], "input_schema": SCHEMA, "strict": function.get("strict")} for function in FUNCTIONS
    ]
    choice = {"type": "auto", "disable_parallel_tool_use": True}
    yield chat(tools=TOOLS, parallel_tool_calls=False)
    yield translated(tools=[{"type": "function", **function} for function in FUNCTIONS], parallel_tool_calls=False)
    yield read_messages(
        json.dumps({"messages": [USER], "max_tokens": 9, "tools": tools, "tool_choice": choice}).encode()
    )


@pytest.mark.parametrize("request_", list(in_each_api()))
def test_plugin_enforces_strict_tools_after_the_reasoning(request_):
    record = replace(ENDPOINT, tool_call_parser="qwen25")
    body = render_request(request_, record).chat
    assert [bool(tool["function"].get("strict")) for tool in body["tools"]] == [True, False]
    assert body["parallel_tool_calls"] is False
    batch = engine_batch(request_, Rendered([1], {"structural_tag": "tag"}, require_reasoning=True), record)
    (generation,) = batch.answers
    assert generation.sampling["structural_tag"] == "tag"
    assert generation.extra["require_reasoning"]
    assert batch.parsing.single
    assert batch.ignored == []
    assert "structural_tag" not in batch_of(request_, "pythonic").answers[0].sampling  # another variant of the model


def test_strict_tools_without_the_plugin():
    batch = batch_of(chat(tools=TOOLS), "qwen")
    tag = json.loads(batch.answers[0].sampling["structural_tag"])
    assert [bool(structure["schema"]) for structure in tag["structures"]] == [True, False]
    assert batch.ignored == []


def test_client_grammar_wins_over_strict_tools():
    batch = engine_batch(chat(tools=TOOLS, regex="a+"), Rendered([1], {"structural_tag": "tag"}), ENDPOINT)
    assert batch.answers[0].sampling["regex"] == "a+"
    assert "structural_tag" not in batch.answers[0].sampling
    assert batch.ignored == ["strict"]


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
def test_unenforced_options_are_listed_as_ignored(parser, fields, ignored):
    batch = batch_of(chat(**{"tools": TOOLS, "parallel_tool_calls": False, **fields}), parser)
    assert "structural_tag" not in batch.answers[0].sampling and batch.ignored == ignored


def test_the_responses_api_also_names_a_request_id():
    request = translated(tools=[{"type": "function", **FUNCTIONS[0]}], request_id="mine")
    assert batch_of(request, "pythonic").ignored == ["strict", "request_id"]


def test_forced_call_has_the_size_limit_of_any_grammar():
    large = {"type": "function", "function": {**FUNCTIONS[0], "parameters": {"enum": ["x" * 2**20]}}}
    with pytest.raises(ClientError, match="json_schema has"):
        batch_of(chat(tools=[large], tool_choice="required"))


def test_rendered_grammar_has_a_size_limit():
    rendered = Rendered([1], {"structural_tag": "x" * (2**20 + 1)})
    with pytest.raises(ClientError, match="structural_tag has"):
        engine_batch(chat(tools=TOOLS), rendered, ENDPOINT)


@pytest.mark.parametrize("grammar", ["structural_tag", "json_schema", "ebnf"])
def test_grammar_and_parser_state_are_bounded_across_choices(grammar):
    filler = "x" * (MAX_SETTINGS_BYTES // 8)
    rendered = Rendered([1], {grammar: filler}, parser_state=filler)
    assert len(engine_batch(chat(tools=TOOLS, n=4), rendered, ENDPOINT).answers) == 4
    with pytest.raises(ClientError, match="across all choices") as caught:
        engine_batch(chat(tools=TOOLS, n=5), rendered, ENDPOINT)
    assert caught.value.param == "n"
