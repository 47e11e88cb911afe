"""Reasoning, content and tool calls parse the same however the output is split into chunks."""

import json
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.output import OutputParser, ParserOptions
from tests.support.clients.parsed_output import finish, joined

TOOLS = [{"type": "function", "function": {"name": name}} for name in ("look", "get_weather")]
V3 = "<｜tool▁call▁begin｜>"
SEP = "<｜tool▁sep｜>"
END = "<｜tool▁call▁end｜>"
SECTION = "<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"


def _object(name: str, arguments: str, key: str = "arguments") -> str:
    return f'{{"name": "{name}", "{key}": {arguments}}}'


WRITTEN = {
    "qwen25": lambda calls: "\n".join(f"<tool_call>\n{_object(*c)}\n</tool_call>" for c in calls),
    "hermes": lambda calls: "".join(f"<tool_call>{_object(*c)}</tool_call>" for c in calls),
    "llama3": lambda calls: "<|python_tag|>" + ";".join(_object(*c, "parameters") for c in calls),
    "mistral": lambda calls: "[TOOL_CALLS] [" + ", ".join(_object(*c) for c in calls) + "]",
    "deepseekv3": lambda calls: (
        SECTION[0] + "\n".join(f"{V3}function{SEP}{n}\n```json\n{a}\n```{END}" for n, a in calls) + SECTION[1]
    ),
    "deepseekv31": lambda calls: SECTION[0] + "".join(f"{V3}{n}{SEP}{a}{END}" for n, a in calls) + SECTION[1],
    "kimi_k2": lambda calls: (
        "<|tool_calls_section_begin|>"
        + "".join(
            f"<|tool_call_begin|>functions.{n}:{i}<|tool_call_argument_begin|>{a}<|tool_call_end|>"
            for i, (n, a) in enumerate(calls)
        )
        + "<|tool_calls_section_end|>"
    ),
}
MARKS = ["<tool_call>", "</tool_call>", "<think>", "</think>", "<|python_tag|>", "[TOOL_CALLS]", "[ARGS]", V3, SEP, END]
MARKS += ["<|tool_call_begin|>", "<|tool_call_argument_begin|>", "```", "\n```json\n", "functions.look:0"]
MARKS += ['{"name":', '"look"', '"arguments":', "{", "}", "[", "]", ",", ";", "\n", " ", "x", "é😀"]
MARKS += ['"', "\\", "\\u00e9", "\\ud83d\\ude00"]

value = st.recursive(
    st.none() | st.booleans() | st.integers(-99, 99) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)
arguments = st.builds(
    lambda given, plain: json.dumps(given, ensure_ascii=plain),
    st.dictionaries(st.text(max_size=5), value, max_size=3),
    st.booleans(),
)
calls = st.lists(st.tuples(st.sampled_from(["look", "get_weather"]), arguments), min_size=1, max_size=3)
parsings = st.builds(
    ParserOptions,
    reasoning=st.sampled_from(["", "qwen3", "deepseek-r1"]),
    calls=st.sampled_from(["", "glm45", *WRITTEN]),
    tools=st.just(TOOLS),
    opened=st.booleans(),
    single=st.booleans(),
    forced=st.booleans(),
    stream_reasoning=st.booleans(),
)


def read(parsing: ParserOptions, pieces: list[str]) -> dict[str, Any]:
    reader = OutputParser(parsing)
    deltas = [reader.feed(piece) for piece in pieces]
    return {**joined([*deltas, finish(reader)]), "unread": reader.unread(is_cut=False)}


def cut(text: str, places: list[int]) -> list[str]:
    at = sorted({place % (len(text) + 1) for place in places} | {0, len(text)})
    return [text[a:b] for a, b in pairwise(at)]


@given(parsings, st.lists(st.sampled_from(MARKS), max_size=25).map("".join), st.lists(st.integers(0, 500), max_size=9))
@example(ParserOptions(calls="mistral", tools=TOOLS), "[TOOL_CALLS]look[ARGS]{}", [14, 20])
def test_chunking_changes_nothing(parsing: ParserOptions, text: str, places: list[int]) -> None:
    whole = OutputParser(parsing)
    one_by_one = OutputParser(parsing)
    pieces = cut(text, places)
    # not only at the end: whoever reads a stream again from its beginning must have told the same at every place
    at_once = [whole.feed(piece) for piece in pieces]
    slowly: list[list[Delta]] = []
    for number, piece in enumerate(pieces):
        slowly += [one_by_one.feed(char) for char in piece]
        assert joined(slowly) == joined(at_once[: number + 1])
    assert joined([*slowly, finish(one_by_one)]) == joined([*at_once, finish(whole)])
    assert one_by_one.unread(is_cut=False) == whole.unread(is_cut=False)
    assert (one_by_one.complete_calls, one_by_one.in_call) == (whole.complete_calls, whole.in_call)


@pytest.mark.parametrize("parser", WRITTEN)
@settings(max_examples=40)
@given(calls=calls, places=st.lists(st.integers(0, 500), max_size=9), before=st.sampled_from(["", "Let me look."]))
def test_calls_are_read_as_they_were_written(parser: str, calls: Any, places: list[int], before: str) -> None:
    text = f"<think>\nWhich tool?</think>{before}\n{WRITTEN[parser](calls)}\n"
    answer = read(ParserOptions(reasoning="qwen3", calls=parser, tools=TOOLS), cut(text, places))
    assert answer == {"reasoning": "\nWhich tool?", "content": before, "calls": calls, "unread": ""}


@given(calls=calls, places=st.lists(st.integers(0, 500), max_size=9))
def test_a_forced_answer_is_calls_and_nothing_else(calls: Any, places: list[int]) -> None:
    text = "[" + ",".join(_object(*call, "parameters") for call in calls) + "]"
    answer = read(ParserOptions(calls="qwen25", tools=TOOLS, forced=True), cut(text, places))
    assert answer["calls"] == calls and not answer["content"]


@given(st.text(max_size=12), st.booleans(), st.integers(0, 99))
def test_arguments_never_end_in_half_an_escape(text: str, plain: bool, place: int) -> None:
    written = json.dumps(text, ensure_ascii=plain)[1:-1]
    reader = OutputParser(ParserOptions(calls="hermes", tools=TOOLS))
    streamed = joined([reader.feed('<tool_call>{"name": "look", "arguments": {"a": "' + written[:place])])["calls"][0][
        1
    ]
    assert text.startswith(json.loads(streamed + '"}')["a"])
