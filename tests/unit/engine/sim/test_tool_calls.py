"""The simulated engine corrects tool calls as the plugin does. tests/parity has the same outputs for SGLang."""

import msgspec
import pytest

from infctl.domain.parsing.output import ParserOptions
from infctl_daemon.engine.sim.api.plugin_routes import _Parser

PROPERTIES = {"title": {"type": "string"}, "tag": {"type": ["string", "null"]}}
TOOLS = [{"function": {"name": "note", "parameters": {"properties": PROPERTIES}}}]
BEGINNING = "<tool_call>\n<function=note>\n<parameter=title>\nNULL"


@pytest.mark.parametrize(
    ("output", "arguments"),
    [
        (
            BEGINNING + "\n</parameter>\n<parameter=tag>\nnull\n</parameter>\n</function>\n</tool_call>",
            '{"title": "NULL", "tag": null}',
        ),
        (BEGINNING, "{"),
    ],
)
def test_strings_stay_strings_and_half_a_call_stays_open(output, arguments):
    state = msgspec.json.encode(ParserOptions(calls="qwen3_coder", tools=TOOLS)).decode()
    assert _Parser(None, state, {}).parse([], output, {"type": "stop"}) == [("call", "note"), ("arguments", arguments)]
