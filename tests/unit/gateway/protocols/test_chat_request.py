"""Parsing and validation of chat requests."""

import msgspec
import pytest

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.protocols.chats import ENDPOINT, TOOL, USER, chat, forced_schema, read


def test_only_template_inputs_are_sent_for_rendering():
    request = chat(tools=[TOOL], chat_template_kwargs={"enable_thinking": False}, temperature=0, user="me", seed=3)
    assert request.rendering == {
        "messages": [USER],
        "tools": [TOOL],
        "chat_template_kwargs": {"enable_thinking": False},
    }
    assert request.generation.sampling["temperature"] == 0 and request.generation.sampling["sampling_seed"] == 3


def test_tool_choice_none_is_passed_to_the_template():
    assert chat(tools=[TOOL], tool_choice="none").rendering["tool_choice"] == "none"
    assert "tool_choice" not in chat(tool_choice="auto").rendering


def test_unset_sampling_parameters_take_the_models_defaults():
    record = msgspec.structs.replace(ENDPOINT, sampling_defaults={"temperature": 0.7, "top_p": 0.8})
    batch = fallback_batch(chat(temperature=0), [1, 2], ServedVariant(record, TOKENIZER))
    (generation,) = batch.answers
    assert (generation.sampling["temperature"], generation.sampling["top_p"]) == (0, 0.8)
    assert generation.prompt == [1, 2] and batch.parsing is None


def test_max_tokens_and_max_completion_tokens_are_equivalent():
    assert chat(max_tokens=5).generation.max_new == 5 == chat(max_completion_tokens=5).generation.max_new
    assert chat(max_tokens=5, max_completion_tokens=5).generation.max_new == 5
    assert chat().generation.max_new is None


def test_top_logprobs_are_requested_from_the_engine():
    assert chat(logprobs=True, top_logprobs=4).generation.extra == {"return_logprob": True, "top_logprobs_num": 4}
    assert chat(logprobs=True).top_logprobs == 0 and chat().top_logprobs is None


@pytest.mark.parametrize(
    "message",
    [
        {"role": "assistant", "content": None, "tool_calls": [{"id": "1"}]},
        {"role": "tool", "content": "42", "tool_call_id": "1"},
        {"role": "developer", "content": [{"type": "text", "text": "x"}]},
        {"role": "user", "content": ""},
    ],
)
def test_every_openai_role_is_accepted(message):
    assert chat(messages=[message, USER]).rendering["messages"][0] == message


@pytest.mark.parametrize("role", [None, 5, ["user"], {"a": 1}, "king" * 1000])
def test_an_invalid_role_gets_a_short_error(role):
    with pytest.raises(ClientError) as caught:
        chat(messages=[USER, {"role": role, "content": "x"}])
    assert caught.value.param == "messages[1].role" and len(caught.value.message) < 200


NAMED = {"type": "function", "function": {"name": "f"}}
OTHER = {"type": "function", "function": {"name": "g"}}


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"tools": [TOOL], "tool_choice": "f"}, "tool_choice"),
        ({"tools": [TOOL], "tool_choice": {"function": "f"}}, "tool_choice"),
        ({"tools": [OTHER], "tool_choice": NAMED}, "tool_choice"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": [TOOL], "tool_choice": "required", "response_format": {"type": "json_object"}}, "response_format"),
        ({"tools": [TOOL], "tool_choice": NAMED, "regex": "a+"}, "regex"),
    ],
)
def test_an_impossible_tool_choice_is_rejected(fields, param):
    with pytest.raises(ClientError) as caught:
        chat(**fields)
    assert caught.value.param == param


def test_a_forced_call_is_a_grammar_over_the_tools_it_may_call():
    request = chat(tools=[TOOL, OTHER], tool_choice=NAMED, parallel_tool_calls=False)
    schema = forced_schema(request)
    assert schema["maxItems"] == 1 and request.rendering["tool_choice"] == NAMED
    assert [call["properties"]["name"]["enum"] for call in schema["items"]["anyOf"]] == [["f"]]
    several = forced_schema(chat(tools=[TOOL, OTHER], tool_choice="required"))
    assert "maxItems" not in several and len(several["items"]["anyOf"]) == 2


def test_the_groups_parsers_apply_unless_the_request_disables_them():
    assert read("x", calls="qwen25")[0] is None, "no tools, no calls"
    parsing, sampling, _ = read("x", calls="qwen25", tools=[TOOL])
    assert parsing and (parsing.calls, parsing.tools) == ("qwen25", [TOOL])
    assert sampling["skip_special_tokens"] is False, "tool call delimiters may be special tokens"
    assert read("x", calls="qwen25", tools=[TOOL], tool_choice="none")[0] is None
    assert read("x", reasoning="qwen3", separate_reasoning=False)[0].reasoning == ""
    parsing, sampling, _ = read("x", reasoning="qwen3")
    assert parsing and parsing.reasoning == "qwen3" and sampling["skip_special_tokens"] is True


@pytest.mark.parametrize(
    ("prompt", "parser", "opened", "waits"),
    [
        ("<|assistant|>\n", "qwen3", False, True),
        ("<|assistant|>\n<think>\n", "qwen3", True, True),
        ("<|assistant|>\n<think>\n\n</think>\n\n", "qwen3", False, False),
        ("<|assistant|>", "deepseek-r1", True, True),
        ("<|assistant|>", "deepseek-v3", False, False),
    ],
)
def test_reasoning_opened_by_the_prompt_delays_the_grammar(prompt, parser, opened, waits):
    parsing, _, extra = read(prompt, parser, response_format={"type": "json_object"})
    assert parsing and parsing.opened is opened and extra.get("require_reasoning", False) is waits
    assert "require_reasoning" not in read(prompt, parser)[2]


def test_a_continued_message_can_open_the_reasoning():
    def opens_reasoning(text: str) -> bool:
        messages = [USER, {"role": "assistant", "content": text}]
        parsing = read("…" + text, "qwen3", messages=messages, continue_final_message=True)[0]
        return bool(parsing and parsing.opened)

    assert (
        opens_reasoning("<think>Let me") and not opens_reasoning("<think>So.</think>Yes") and not opens_reasoning("Yes")
    )
