"""What a Responses body becomes for the chat template, and which bodies are refused."""

import json
from types import SimpleNamespace

import pytest

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.responses.items import pack_reasoning
from infctl_daemon.gateway.protocols.responses.request import (
    ResponsesBody,
    render_responses,
    responses_error,
)
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.protocols.responses_bodies import LOOK, translated

USER = {"role": "user", "content": "Hi"}


def call(name, arguments, call_id="c1"):
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def turn(content="", **fields):
    return {"role": "assistant", "content": content, **fields}


def result(content, call_id="c1"):
    return {"role": "tool", "tool_call_id": call_id, "content": content}


def part(kind, text):
    return {"type": kind, "text": text}


@pytest.mark.parametrize(
    ("items", "messages"),
    [
        ([{"type": "message", "role": "user", "content": [part("input_text", "A")]}], [{**USER, "content": "A"}]),
        (
            [
                {"type": "reasoning", "id": "rs_1", "summary": [], "content": [part("reasoning_text", "So.")]},
                {
                    "type": "message",
                    "id": "m",
                    "role": "assistant",
                    "content": [part("output_text", "A")],
                    "phase": None,
                },
                {"type": "function_call", "call_id": "c1", "name": "look", "arguments": '{"a": 1}', "status": None},
                {"type": "function_call", "call_id": "c2", "name": "f", "namespace": "n", "arguments": '{"cut'},
                {"type": "function_call_output", "call_id": "c1", "output": "ok"},
            ],
            [
                turn("A", reasoning_content="So.", tool_calls=[call("look", '{"a": 1}'), call("n.f", "{}", "c2")]),
                result("ok"),
            ],
        ),
        ([{"type": "reasoning", "summary": [part("summary_text", "S")]}], [turn(reasoning_content="S")]),
        (
            [{"type": "reasoning", "content": None, "encrypted_content": pack_reasoning("é")}],
            [turn(reasoning_content="é")],
        ),
        ([{"type": "reasoning", "summary": [], "encrypted_content": "gAAAAAB"}], []),
        ([{"role": "assistant", "content": [{"type": "refusal", "refusal": "No."}]}], [turn("No.")]),
        (
            [
                {"type": "custom_tool_call", "call_id": "c1", "name": "patch", "input": "+a"},
                {
                    "type": "custom_tool_call_output",
                    "call_id": "c1",
                    "output": [part("input_text", "ok"), {"type": "input_image"}],
                },
            ],
            [
                turn(tool_calls=[call("patch", '{"input":"+a"}')]),
                result("ok[input_image omitted: unsupported content]"),
            ],
        ),
        (
            [
                {"type": "local_shell_call", "id": "l", "call_id": "c1", "action": {"command": ["ls"]}},
                {"type": "local_shell_call_output", "id": "c1", "output": "a.py"},
            ],
            [turn(tool_calls=[call("local_shell", '{"action":{"command":["ls"]}}')]), result("a.py")],
        ),
        (
            [{"type": "web_search_call", "id": "c1", "action": {"query": "q"}, "status": "completed"}],
            [turn(tool_calls=[call("web_search", '{"action":{"query":"q"}}')]), result("completed")],
        ),
    ],
)
def test_history(items, messages):
    assert translated(input=[USER, *items]).rendering["messages"] == [USER, *messages]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("template", "prompt"),
    [("shows", "A|Hi|B"), ("drops", "A|Hi\n\n<system>B</system>"), ("rejects", "A|Hi\n\n<system>B</system>")],
)
async def test_later_system_message_with_any_template(template, prompt):
    async def post(like, path, body, *args, **options):
        first, *later = body["messages"]
        rendered = [message for message in later if message["role"] != "system" or template == "shows"]
        text = "|".join(message["content"] for message in (first, *rendered))
        status = 400 if template == "rejects" and rendered != later else 200
        return SimpleNamespace(status=status, body=json.dumps({"tokens": list(text.encode())}).encode(), group="a")

    record = SimpleNamespace(
        context_length=999, auto_truncate=False, sampling_defaults={}, reasoning_parser="", tool_call_parser=""
    )
    served = ServedVariant(record, SimpleNamespace(decode=lambda ids: bytes(ids).decode()))
    items = [USER, {"role": "system", "content": [part("input_text", "B")]}]
    batch = await render_responses(translated(instructions="A", input=items), 1, served, SimpleNamespace(post=post), "")
    assert bytes(batch.answers[0].prompt).decode() == prompt
    assert batch.response.history == items  # the next response does not inherit `instructions`


def test_null_means_left_out():
    nulls = dict.fromkeys(set(ResponsesBody.__struct_fields__) - {"model", "input"})
    assert translated(**nulls) == translated()


def test_tool_choice():
    tools = [LOOK, {**LOOK, "name": "wait"}]
    for choice, forced in (
        ({"type": "function", "name": "wait"}, True),
        ({"type": "allowed_tools", "mode": "auto", "tools": [{"type": "function", "name": "wait"}]}, False),
    ):
        parsing = translated(tools=tools, tool_choice=choice).parsing
        assert ([tool["function"]["name"] for tool in parsing.tools], parsing.forced) == (["wait"], forced)
    added = {"type": "additional_tools", "role": "developer", "tools": [LOOK]}
    assert len(translated(input=[added, USER]).parsing.tools) == 1


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"input": None}, "input"),
        ({"input": [{"type": "reasoning"}]}, "input"),
        ({"input": [{"role": "robot", "content": "x"}]}, "input[0].role"),
        ({"input": [{"role": "user"}]}, "input[0].content"),
        ({"input": [{"role": "user", "content": [{"type": "input_image"}]}]}, "input[0].content"),
        ({"input": [USER, {"type": "compaction"}]}, "input[1].type"),
        ({"input": [{"type": ["message"]}]}, "input[0].type"),
        ({"input": [{"type": "function_call", "call_id": "c"}]}, "input[0].name"),
        ({"input": [{"type": "function_call_output", "output": "x"}]}, "input[0].call_id"),
        ({"tools": [LOOK, {"name": "wait"}]}, "tools[1].type"),
        ({"tools": [{"type": "namespace", "name": "n", "tools": 1}]}, "tools[0].tools"),
        ({"tool_choice": {"type": "web_search"}}, "tool_choice"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"text": {"format": {"type": "json_schema"}}}, "text.format"),
        ({"background": True, "store": False}, "store"),
        ({"stream": True, "include": ["message.output_text.logprobs"]}, "include"),
        ({"conversation": "conv_1"}, "conversation"),
        ({"prompt": {"id": "p"}}, "prompt"),
        ({"n": 2}, "n"),
        ({"metadata": {"a": "x" * 70_000}}, "metadata"),
    ],
)
def test_refusals_name_the_field(fields, param):
    with pytest.raises(ClientError) as refused:
        translated(**fields)
    assert (refused.value.status, responses_error(refused.value)["error"]["param"]) == (400, param)
