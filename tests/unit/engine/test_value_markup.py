"""Only tags that belong to a value are hidden from the parsers, however the output is divided."""

import pytest

from infctl_engine.value_markup import ValueMarkup

OPENING = "<tool_call>\n<function=set>\n<parameter=a>\n"
CLOSING = "\n</parameter>\n</function>\n</tool_call>"
CALL = f"{OPENING}1{CLOSING}"


@pytest.mark.parametrize(
    "marked",  # with `§` for each `<` that must be hidden
    [
        pytest.param(f"{OPENING}§/parameter> <b> §think>\n§/function>\nx{CLOSING}{CALL}", id="tags"),
        pytest.param(OPENING + CALL.replace("<", "§") + CLOSING, id="example"),
        pytest.param(f"{OPENING}1\n<parameter=b>\n§tool_call>\n</function>\n</tool_call>", id="no closing tags"),
        pytest.param(f"{OPENING}1\n</parameter>{CLOSING}", id="closing tag twice"),
        pytest.param(f"`{OPENING}` begins it.{CALL}", id="quoted opening"),
        pytest.param(f"<think>{OPENING}No.</think>{CALL}", id="draft in the reasoning"),
        pytest.param(f"{OPENING}1\n</parameter>\n</fun", id="cut"),
    ],
)
def test_hidden_tags(marked):
    output = marked.replace("§", "<")
    for steps in ([output], output):
        markup = ValueMarkup("qwen3_coder", is_reasoning=False)
        hidden = "".join(markup.hide(step, is_last=False) for step in steps) + markup.hide("", is_last=True)
        assert hidden == marked.replace("§", "\ufdd0")
        assert markup.reveal([("arguments", hidden)]) == [("arguments", output)]
