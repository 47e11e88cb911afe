"""What only resembles a call is never run, and does not end the conversation."""

from dataclasses import replace

import pytest

from tests.parity.cases import ANSWER, CALL, ESCAPES, SHELL, TEXT
from tests.parity.clients import APIS, Answer, Chat, Messages, Responses
from tests.parity.expected_answers import with_and_without_plugin
from tests.parity.families import END, LLAMA_3, QWEN_3, family_of

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

REQUEST = replace(CALL, reasoning="").request(QWEN_3)
GOOD = QWEN_3.calls.write((SHELL,))
RAW_LINE_BREAK = QWEN_3.calls.write((ESCAPES,)).replace("\\n", "\n")


@with_and_without_plugin
async def test_quoted_call_is_text(rig, capabilities):
    engine = await rig.start(QWEN_3, capabilities)
    text = 'Do not write `<tool_call>{"name": "clock", "arguments": {}}</tool_call>` yet.'
    await engine.dictate(text + END)
    for api in APIS:
        for stream in (True, False):
            assert (await rig.ask(REQUEST, api, stream=stream)).answer == Answer("", text, (), "stop")


@with_and_without_plugin
async def test_broken_call_never_looks_complete(rig, capabilities):
    engine = await rig.start(QWEN_3, capabilities)
    missing_end = GOOD.removesuffix("</tool_call>")
    for output in (RAW_LINE_BREAK, missing_end, GOOD.replace('rest"', 'rest"}'), RAW_LINE_BREAK + GOOD):
        await engine.dictate(output + END)
        expected = (await rig.ask(REQUEST, stream=False, url=engine.record.url)).answer
        for api in APIS:
            assert (await rig.ask(REQUEST, api, stream=False)).answer == expected
            streamed = (await rig.ask(REQUEST, api)).answer
            assert streamed.calls[0].arguments.startswith("{")  # text, because it does not parse
            assert streamed.calls[1:] == expected.calls
            assert streamed.finish == "stop"


async def test_output_that_crashes_the_parser_is_text(rig):
    engine = await rig.start(QWEN_3)
    await engine.dictate("<tool_call>\n[1]\n</tool_call>" + END)
    expected = (await rig.ask(REQUEST, stream=False, url=engine.record.url)).answer
    for stream in (True, False):
        assert (await rig.ask(REQUEST, stream=stream)).answer == expected


@pytest.mark.parametrize("family", [LLAMA_3, family_of("trinity"), family_of("kimi_k2")], ids=str)
async def test_sglangs_streaming_parser_does_not_close_a_broken_call(rig, family):
    engine = await rig.start(family)
    output = CALL.adapt(family).output(family)
    for broken in (output.replace("half", "half\n"), output.replace('{"command"', "{command")):
        await engine.dictate(broken)
        answer = (await rig.ask(CALL.request(family))).answer
        assert all(isinstance(call.arguments, str) and call.arguments for call in answer.calls), broken
        assert answer.finish == "stop"


def turn_with(api, arguments):
    """Return a call and its result, as a client of this API sends them back."""
    if api is Chat:
        call = {"id": "c1", "type": "function", "function": {"name": "note", "arguments": arguments}}
        return [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": "c1", "content": "No."}]
    if api is Responses:
        call = {"type": "function_call", "call_id": "c1", "name": "note", "arguments": arguments}
        return [call, {"type": "function_call_output", "call_id": "c1", "output": "No."}]
    return [
        {"role": "assistant", "content": [{"type": "tool_use", "id": "c1", "name": "note", "input": arguments}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1", "content": "No."}]},
    ]


@with_and_without_plugin
async def test_delivered_answer_is_accepted_as_history(rig, capabilities):
    engine = await rig.start(QWEN_3, capabilities)
    odd_calls = [f'<tool_call>\n{{"name": "note", "arguments": {text}}}\n</tool_call>' for text in ("null", "[1]")]
    for api in APIS:
        nothing = {"role": "assistant", "content": [] if api is Messages else None}
        messages = [*REQUEST["messages"], nothing, *REQUEST["messages"]]
        for output in (RAW_LINE_BREAK, GOOD.partition("half")[0], GOOD.replace("30", "NaN"), *odd_calls):
            await engine.dictate(output + END)
            (arguments,) = (await rig.ask(REQUEST, api)).arguments.values()
            assert arguments in output
            assert output != RAW_LINE_BREAK or ESCAPES.arguments["tag"] in arguments, "cut at the line break"
            messages += turn_with(api, arguments)
        await engine.dictate(ANSWER.output(QWEN_3))
        reply = await rig.ask(ANSWER.request(QWEN_3) | {"messages": messages}, api)
        assert (reply.error, reply.text.strip()) == (None, TEXT)
