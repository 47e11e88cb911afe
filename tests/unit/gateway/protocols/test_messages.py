"""Anthropic's requests as chats, and its content blocks however the output is chunked."""

import pytest

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.image_parts import MediaPart
from infctl_daemon.gateway.protocols.messages.response import BlockEncoder, anthropic_error
from tests.support.clients.anthropic_events import content_of, events_of
from tests.unit.gateway.fake_streams import stream_of
from tests.unit.gateway.protocols.messages_bodies import LOOK, SEARCH, read

IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
PDF = {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": "AAAA"}}
CALL = {"type": "tool_use", "id": "t1", "name": "look", "input": {"up": 1}}


def text(content):
    return {"type": "text", "text": content, "cache_control": {"type": "ephemeral"}}


def user(*blocks):
    return {"role": "user", "content": list(blocks)}


def test_the_history_of_an_agent_becomes_a_chat():
    thoughts = [{"type": "thinking", "thinking": "Hm.", "signature": "x"}, {"type": "redacted_thinking", "data": "x"}]
    chat = read(
        {"role": "system", "content": "Be brief."},
        user(text("Look"), text("up")),
        {"role": "system", "content": "Cleared.", "clear_at": "next_user_message"},
        {"role": "assistant", "content": [*thoughts, CALL]},
        user({"type": "tool_result", "tool_use_id": "t1", "content": [IMAGE], "is_error": False}, text("And?")),
        {"role": "system", "content": [text("Hurry.")], "clear_at": "next_user_message"},
        system=[text("x-anthropic-billing-header: cch=1a2b;"), text("You code."), text("Well.")],
        metadata={"user_id": "u"},
        context_management={"edits": []},
    )
    call = {"id": "t1", "type": "function", "function": {"name": "look", "arguments": '{"up": 1}'}}
    assert chat.rendering["messages"] == [
        {"role": "system", "content": "You code.\nWell.\nBe brief."},
        {"role": "user", "content": [{"type": "text", "text": "Look"}, {"type": "text", "text": "up"}]},
        {"role": "assistant", "content": None, "reasoning_content": "Hm.", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "t1", "content": [MediaPart("AAAA")]},
        {"role": "user", "content": "And?\n\n<system>Hurry.</system>"},
    ]


@pytest.mark.parametrize(
    ("block", "expected"),
    [
        ({"type": "document", "title": "T", "source": {"type": "text", "data": "D"}}, "Title: T\nContent: D"),
        ({"type": "document", "source": {"type": "content", "content": [text("D")]}}, "Content: D"),
        ({"type": "search_result", "source": "S", "content": [text("D")]}, "Source: S\nContent: D"),
        ({"type": "tool_result", "id": "t", "content": [{"type": "tool_reference", "name": "x"}]}, "Tool available: x"),
        ({"type": "tool_result", "tool_use_id": "t"}, ""),
    ],
)
def test_blocks_that_hold_text_are_rendered(block, expected):
    assert read(user(block)).rendering["messages"][0]["content"] == expected


def test_a_final_assistant_message_is_continued():
    rendering = read(user(text("Count")), {"role": "assistant", "content": [text("One,"), text(" two")]}).rendering
    assert rendering["continue_final_message"] and rendering["messages"][-1]["content"] == "One, two"


@pytest.mark.parametrize(
    ("tools", "fields", "listed"),
    [
        ([], {}, ["look"]),
        ([{"type": "tool_search_tool_regex_20251119", "name": "tool_search"}], {}, ["look", "wait"]),
        ([], {"tool_choice": {"type": "tool", "name": "wait"}}, ["look", "wait"]),
    ],
    ids=["the client searches", "only Anthropic could search", "forced"],
)
def test_a_deferred_tool_is_listed_only_if_the_model_cannot_find_it(tools, fields, listed):
    chat = read(system="You code.", tools=[LOOK, LOOK | {"name": "wait", "defer_loading": True}, *tools], **fields)
    assert [tool["function"]["name"] for tool in chat.rendering["tools"]] == listed


def test_options_reach_the_template_and_the_engine():
    output_format = {"type": "json_schema", "schema": {"type": "object"}}
    options = {"temperature": 0.5, "top_p": 0.9, "top_k": 3}
    chat = read(
        thinking={"type": "disabled"},
        output_config={"effort": "xhigh", "format": output_format},
        stop_sequences=["X"],
        cache_salt="s",
        max_tokens=2.0,
        **options,
    )
    assert chat.generation.max_new == 2
    assert chat.rendering["chat_template_kwargs"] == {"thinking": False, "enable_thinking": False}
    assert chat.rendering["reasoning_effort"] == "max" and chat.generation.extra["cache_salt"] == "s"
    assert chat.generation.sampling.items() >= {**options, "stop": ["X"], "json_schema": '{"type":"object"}'}.items()


@pytest.mark.parametrize(
    ("choice", "names", "forced"),
    [
        (None, ["look", "wait"], False),
        ({"type": "none"}, [], False),
        ({"type": "any"}, ["look", "wait"], True),
        ({"type": "tool", "name": "wait"}, ["wait"], True),
    ],
)
def test_tool_choice_selects_among_the_clients_own_tools(choice, names, forced):
    parsing = read(tools=[SEARCH, LOOK, {**LOOK, "name": "wait"}], tool_choice=choice).parsing
    assert ([tool["function"]["name"] for tool in parsing.tools], parsing.forced) == (names, forced)


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"max_tokens": 0}, "max_tokens"),
        ({"messages": []}, "messages"),
        ({"messages": [{"role": "tool", "content": "x"}]}, "messages[0].role"),
        ({"messages": [user({"type": "image", "source": {"type": "file", "file_id": "f"}})]}, "messages[0].content"),
        ({"messages": [user(PDF)]}, "messages[0].content"),
        ({"messages": [user(CALL)]}, "messages[0].content"),
        ({"messages": [user({"type": "container_upload"})]}, "messages[0].content[0].type"),
        ({"tools": [LOOK, {"name": "wait"}]}, "tools[1]"),
        ({"tools": [LOOK, SEARCH], "tool_choice": {"type": "tool", "name": "web_search"}}, "tool_choice"),
    ],
)
def test_unsupported_input_names_its_field(fields, param):
    with pytest.raises(ClientError) as refused:
        read(**fields)
    assert (refused.value.status, refused.value.param) == (400, param)


@pytest.mark.parametrize(("status", "kind"), [(503, "overloaded_error"), (429, "rate_limit_error")])
def test_overload_has_the_type_that_anthropics_clients_retry(status, kind):
    error = anthropic_error(ClientError(ErrorType.OVERLOADED, "full", status=status))["error"]
    assert (error["type"], error["retryable"]) == (kind, True)


class NoTokenizer:
    ids = (1,)

    def encode(self, text, add_special_tokens):
        return self


def test_a_resume_at_any_point_continues_the_same_blocks():
    call = '<tool_call>\n{"name": "look", "arguments": {"up": 1}}\n</tool_call>'
    output = f"<think>Hm.</think>First\n{call}\n{call}\n{call}"
    options = ParserOptions("qwen3", "qwen25", [{"function": {"name": "look"}}])

    def encoder():
        return BlockEncoder(ChoiceParser(options, NoTokenizer(), None, "r", stream_of().job), dict)

    calls = [{**CALL, "id": f"call_r_{number}"} for number in range(3)]
    first = {"type": "text", "text": "First"}
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "unsigned"}
    for cut in range(1, len(output)):
        before = encoder()
        after = encoder()
        sent = b"".join(before.tokens([0], letter, b"\n", "") for letter in output[:cut])
        after.tokens([0] * cut, output[:cut], b"", "")
        sent += after.tokens([0], output[cut:], b"\n", "")
        after.close([], "", is_cut=False)
        sent += after.finish("stop", None, "")
        assert content_of(events_of(sent)) == [thinking, first, *calls], cut


def test_held_back_tokens_carry_their_id_in_an_event_that_sdks_pass_on():
    options = ParserOptions("qwen3", "qwen25", [{"function": {"name": "look"}}])
    encoder = BlockEncoder(ChoiceParser(options, NoTokenizer(), None, "r", stream_of().job), dict)
    encoder.tokens([0], "<think>Hm.", b"\n", "")
    held = encoder.tokens([0], "</th", b"id: 2\n\n", "")
    assert held.endswith(b"\nid: 2\n\n")
    assert events_of(held) == [
        {"type": "content_block_delta", "index": 0, "delta": {"type": "thinking_delta", "thinking": ""}}
    ]
