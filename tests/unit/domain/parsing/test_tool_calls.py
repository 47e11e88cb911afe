"""Parsing of well-formed and malformed tool calls in model output."""

import pytest

from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.tool_choice import read_forced_calls, schema_of_calls
from infctl.domain.parsing.tool_formats import call_id
from tests.support.clients.parsed_output import finish, joined

TOOLS = [{"type": "function", "function": {"name": "look"}}]
GOOD = '{"name": "look", "arguments": {"a": 1}}'
TAGGED = f"<tool_call>\n{GOOD}\n</tool_call>"


def read(text: str, **parsing: object) -> tuple[str, str, list[tuple[str, str]]]:
    """Thinking, content, calls."""
    reader = OutputParser(ParserOptions(tools=TOOLS, **parsing))  # type: ignore[arg-type]
    answer = joined([reader.feed(text), finish(reader)])
    return answer["reasoning"], answer["content"], answer["calls"]


@pytest.mark.parametrize(
    ("parser", "text", "content", "calls"),
    [
        ("qwen25", f"So.\n{TAGGED}\n", "So.", [("look", '{"a": 1}')]),
        ("qwen", f"`<tool_call>{GOOD}</tool_call>`", f"`<tool_call>{GOOD}</tool_call>`", []),
        ("hermes", f"Not `{TAGGED}` but{TAGGED}", f"Not `{TAGGED}` but", [("look", '{"a": 1}')]),
        ("hermes", f"It`s `ls`{TAGGED}", "It`s `ls`", [("look", '{"a": 1}')]),
        ("hermes", f"Run `ls .`{TAGGED}", "Run `ls .`", [("look", '{"a": 1}')]),
        ("hermes", f"A `<tool_call>\n\n{TAGGED}", "A `<tool_call>\n", [("look", '{"a": 1}')]),
        ("qwen", f"{TAGGED} And\n{TAGGED} done.", " And done.", [("look", '{"a": 1}')] * 2),
        ("qwen", "a < b <tool", "a < b <tool", []),
        ("llama3", GOOD.replace("arguments", "parameters"), "", [("look", '{"a": 1}')]),
        ("llama3", f"{GOOD}; {GOOD}", "", [("look", '{"a": 1}')] * 2),
        ("mistral", 'So.[TOOL_CALLS]look[ARGS]{"a": 1}', "So.", [("look", '{"a": 1}')]),
    ],
)
def test_content_and_calls_are_parsed(parser, text, content, calls):
    assert read(text, calls=parser) == ("", content, calls)


@pytest.mark.parametrize(
    ("text", "streamed"),
    [
        (TAGGED + "</tool_call>", [("look", '{"a": 1}')]),
        (TAGGED[:-3], [("look", '{"a": 1')]),
        (TAGGED.replace("}}", "}"), [("look", '{"a": 1')]),
        (TAGGED.replace("look", "fly") + TAGGED, []),
        (TAGGED.replace(GOOD, f"[{GOOD}]"), []),
    ],
)
def test_untidy_calls_are_left_to_sglang(text, streamed):
    reader = OutputParser(ParserOptions(calls="qwen", tools=TOOLS))
    assert joined([reader.feed("So. " + text)])["calls"] == streamed
    assert reader.unread(is_cut=False) == text


def test_forced_calls_are_read_with_keys_in_any_order():
    assert read_forced_calls('[{"parameters": {"a": 1}, "name": "look"}]') == ("", [("look", '{"a": 1}')])
    assert read_forced_calls("[1]") == ("[1]", [])


@pytest.mark.parametrize(
    ("parser", "text"),
    [
        ("qwen", TAGGED * 2),
        ("llama3", f"{GOOD}; {GOOD}"),
        ("mistral", f"[TOOL_CALLS] [{GOOD}, {GOOD}]"),
        ("mistral", '[TOOL_CALLS]look[ARGS]{"a": 1}' * 2),
    ],
)
def test_a_single_call_ends_the_output(parser, text):
    assert read(text, calls=parser, single=True) == ("", "", [("look", '{"a": 1}')])


def test_single_limits_worker_parsed_calls():
    reader = OutputParser(ParserOptions(calls="pythonic", tools=TOOLS, single=True))
    deltas = [("call", "look"), ("arguments", "[1]"), ("call", "look"), ("arguments", "[2]")]
    assert reader.track(deltas) == deltas[:2]


def test_call_ends_unclosed_reasoning():
    text = f"<think>I will look.\n<tool_call>\n{GOOD}\n</tool_call>"
    assert read(text, reasoning="qwen3", calls="qwen25") == ("I will look.\n", "", [("look", '{"a": 1}')])


def test_reasoning_only_precedes_content():
    assert read("\n<think>a</think>b<think>c</think>", reasoning="qwen3") == ("a", "b<think>c</think>", [])
    assert read("Say <think>a</think>", reasoning="qwen3") == ("", "Say <think>a</think>", [])
    assert read("a</think>b", reasoning="qwen3", opened=True) == ("a", "b", [])


def test_unstreamed_reasoning():
    reader = OutputParser(ParserOptions(reasoning="qwen3", stream_reasoning=False))
    deltas = [reader.feed(piece) for piece in ("<think>a", "b", "</think>c", "d")]
    assert deltas == [[], [], [("reasoning", "ab"), ("text", "c")], [("text", "d")]]


def test_engine_format_is_deferred_from_marker():
    reader = OutputParser(ParserOptions(calls="qwen3_coder", tools=TOOLS))
    assert reader.feed("Let me see.\n<tool_call>\n<function=look>") == [("text", "Let me see.")]
    assert reader.feed("</function>\n</tool_call>") == [] == finish(reader)
    assert reader.unread(is_cut=False) == "<tool_call>\n<function=look></function>\n</tool_call>"


def test_call_id_formats():
    assert call_id("qwen25", "rabc", 1, "look", 5) == "call_rabc_1"
    assert call_id("kimi_k2", "rabc", 1, "look", 5) == "functions.look:6"
    short = call_id("mistral", "rabc", 1, "look", 5)
    assert len(short) == 9 and short.isalnum() and short != call_id("mistral", "rabc", 2, "look", 5)


def test_definitions_of_tools_move_to_the_root_of_the_grammar():
    def tool(name: str, definition: str) -> dict[str, object]:
        return {"function": {"name": name, "parameters": {"$defs": {"X": {"type": definition}}}}}

    assert schema_of_calls([tool("f", "string")], several=True)["$defs"] == {"X": {"type": "string"}}
    with pytest.raises(ValueError, match="two tools define 'X'"):
        schema_of_calls([tool("f", "string"), tool("g", "number")], several=True)
    assert "$defs" not in schema_of_calls([{"function": {"name": "f", "parameters": True}}], several=True)
