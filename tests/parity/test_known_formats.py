"""Output that is easy to get wrong, with the right answer spelled out."""

from dataclasses import replace

import pytest

from tests.parity.call_syntax import Call
from tests.parity.cases import (
    ANSWER,
    CALL,
    IN_REASONING,
    IN_TEXT,
    LIMIT_IN_ARGUMENTS,
    LITERAL_STRINGS,
    NAMED,
    REASONING,
    TEXT,
)
from tests.parity.clients import APIS, Answer
from tests.parity.expected_answers import with_and_without_plugin
from tests.parity.families import GEMMA_4, GLM_47, GPT_OSS, KIMI_K3, LLAMA_3, QWEN_4, QWEN_CODER, family_of

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]


@with_and_without_plugin
async def test_cut_call_never_looks_complete(rig, capabilities):
    engine = await rig.start(QWEN_CODER, capabilities)
    reference = await rig.ask_sglang(engine, LIMIT_IN_ARGUMENTS)
    for api in APIS:
        answer = (await rig.ask(reference.request, api)).answer
        (call,) = answer.calls
        assert isinstance(call.arguments, str), "the arguments are valid JSON"
        assert call.arguments.startswith("{")
        assert answer.finish == "length"
    assert not (await rig.ask(reference.request, stream=False)).answer.calls


@with_and_without_plugin
@pytest.mark.parametrize(
    ("family", "case"),
    [
        pytest.param(GLM_47, LITERAL_STRINGS, id="strings that look like literals stay strings"),
        pytest.param(GPT_OSS, CALL, id="a call ends in its stop token"),
        pytest.param(QWEN_4, ANSWER, id="the prompt opens the reasoning"),
    ],
)
async def test_answer_is_as_dictated(rig, family, case, capabilities):
    engine = await rig.start(family, capabilities)
    await engine.dictate(case.output(family))
    for api in APIS:
        for stream in (True, False):
            reply = await rig.ask(case.request(family), api, stream=stream)
            assert reply.answer == Answer(case.reasoning, case.text, case.calls, "tool_calls" if case.calls else "stop")


async def test_forced_deepseek_call_without_its_section(rig):
    family = family_of("deepseekv31")
    engine = await rig.start(family)
    await engine.dictate(NAMED.output(replace(family, calls=replace(family.calls, block="$calls"))))
    for stream in (True, False):
        assert (await rig.ask(NAMED.request(family), stream=stream)).answer.calls == NAMED.calls


async def test_llama_call_in_single_quotes(rig):
    engine = await rig.start(LLAMA_3)
    await engine.dictate("<|python_tag|>{'name': 'shell', 'parameters': {'command': 'ls'}}" + LLAMA_3.end)
    for url in (engine.record.url, rig.stage.cluster.url):
        reply = await rig.ask(CALL.request(LLAMA_3), url=url)
        assert reply.answer.calls == (Call("shell", {"command": "ls"}),)


@pytest.mark.parametrize("family", [GPT_OSS, KIMI_K3, GEMMA_4], ids=str)
async def test_reasoning_and_text_arrive_before_their_end(rig, family):
    engine = await rig.start(family)
    output = ANSWER.output(family)
    await engine.dictate(output, hold_after=engine.model.position_after(IN_REASONING, output))
    reply = await rig.send(ANSWER.request(family))
    await reply.read_until(lambda: reply.reasoning)
    await engine.hold_after(engine.model.position_after(IN_TEXT, output))
    await reply.read_until(lambda: reply.text)
    await engine.hold_after(None)
    assert (await reply.read_to_end()).answer == Answer(REASONING, TEXT, (), "stop")
