"""The engine's tool call and reasoning parsers, which a gateway uses for formats it cannot parse itself."""

from typing import Any

import pytest

from tests.conformance.engines import Engine
from tests.conformance.streams import ask

TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "look",
            "parameters": {"type": "object", "properties": {"where": {"type": "string"}, "far": {"type": "integer"}}},
        },
    },
    {"type": "function", "function": {"name": "wait", "parameters": {"type": "object", "properties": {}}}},
]
GOOD = '<tool_call>\n{"name": "wait", "arguments": {"a":1}}\n</tool_call>'
CODER = "<tool_call>\n<function=look>\n<parameter=where>\nhere\n</parameter>\n<parameter=far>\n3\n</parameter>\n"
CODER += "</function>\n</tool_call>"


@pytest.mark.parametrize(
    ("parser", "text", "content", "calls"),
    [
        ("qwen", "No call.", "No call.", []),
        ("qwen", f"So.\n{GOOD}\n{GOOD}", "So.", [(1, "wait", '{"a": 1}')] * 2),
        ("qwen", GOOD.replace("wait", "fly"), "", []),
        ("qwen", GOOD[:-20], "", []),
        ("qwen", GOOD.replace("{", "", 1), "", []),
        ("qwen3_coder", f"So.\n{CODER}", "So.\n", [(0, "look", '{"where": "here", "far": 3}')]),
    ],
)
async def test_calls_in_a_text(engine: Engine, parser: str, text: str, content: str, calls: list[Any]):
    parsed = await ask(engine, "/parse_function_call", text=text, tools=TOOLS, tool_call_parser=parser)
    expected_calls = [{"tool_index": index, "name": name, "parameters": arguments} for index, name, arguments in calls]
    assert parsed == {"normal_text": content, "calls": expected_calls}


async def test_without_tools_there_are_no_calls(engine: Engine):
    parsed = await ask(engine, "/parse_function_call", text=GOOD, tools=[], tool_call_parser="qwen")
    assert parsed == {"normal_text": GOOD, "calls": []}


@pytest.mark.parametrize(
    ("parser", "text", "thinking", "answer"),
    [
        ("qwen3", "<think>\nSo.\n</think>\n\nYes.", "\nSo.\n", "\n\nYes."),
        ("qwen3", "Yes.", "", "Yes."),
        ("deepseek-r1", "So.</think>Yes.", "So.", "Yes."),
        ("deepseek-r1", "So", "So", ""),
    ],
)
async def test_thinking_in_a_text(engine: Engine, parser: str, text: str, thinking: str, answer: str):
    parsed = await ask(engine, "/separate_reasoning", text=text, reasoning_parser=parser)
    assert parsed == {"reasoning_text": thinking, "text": answer}
