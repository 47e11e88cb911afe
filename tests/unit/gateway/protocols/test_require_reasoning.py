"""A grammar waits for the reasoning exactly when the model will reason, whichever parser the group has."""

import pytest

from tests.unit.gateway.protocols.chats import read

CONTINUED = {"messages": [{"role": "assistant", "content": "It is"}], "continue_final_message": True}


@pytest.mark.parametrize(
    ("parser", "prompt", "fields", "waits"),
    [
        ("gpt-oss", "<|start|>assistant", {}, True),
        ("deepseek-v4", "x<think>", {}, True),
        ("deepseek-v4", "x</think>", {}, False),
        ("qwen4", "x", {}, True),
        ("qwen4", "x", {"reasoning_effort": "none"}, False),
        ("qwen4", "x", {"thinking": {"type": "disabled"}}, False),
        ("gemma4", "x", {}, False),
        ("gemma4", "x", {"reasoning_effort": "high"}, True),
        ("gemma4", "x", {"reasoning_effort": "high", "chat_template_kwargs": {"enable_thinking": False}}, False),
        ("qwen3", "x It is", CONTINUED, False),
        ("not-released-yet", "x<think>", {}, True),
        ("not-released-yet", "x", {}, False),
        ("", "x<think>", {}, False),
    ],
)
def test_a_grammar_waits_for_the_reasoning(parser: str, prompt: str, fields: dict, waits: bool) -> None:
    assert read(prompt, parser, regex="a+", **fields)[2].get("require_reasoning", False) is waits
    assert "require_reasoning" not in read(prompt, parser, **fields)[2]
