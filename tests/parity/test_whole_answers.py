"""Where SGLang's whole answer differs from its streamed one, so does the gateway's."""

import asyncio
from dataclasses import replace

import pytest

from tests.parity.call_syntax import Call
from tests.parity.cases import ANSWER, CALL, IN_TEXT, SEVERAL_CALLS, SHELL, TEXT
from tests.parity.clients import APIS, Chat
from tests.parity.comparison import assert_same_answer
from tests.parity.families import GLM_47, QWEN_3, family_of
from tests.support.clients.stream_client import until

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

FINAL_BRACKET = replace(ANSWER, name="final bracket", text=TEXT + " <")
UNKNOWN_TOOL = replace(CALL, name="unknown tool", calls=(Call("sail", {"to": "north"}), SHELL))
OTHER_PARSERS = [pytest.param(name, marks=pytest.mark.long) for name in ("qwen", "gpt-oss", "llama3", "deepseekv32")]


@pytest.mark.parametrize("tool_parser", ["qwen3_coder", "glm47", *OTHER_PARSERS])
async def test_odd_output_equals_sglangs_whole_answer(rig, tool_parser, subtests):
    engine = await rig.start(family_of(tool_parser))
    for case in (FINAL_BRACKET, UNKNOWN_TOOL):
        with subtests.test(case.name):
            reference = await rig.ask_sglang(engine, case)
            for api in APIS:
                assert_same_answer(await rig.ask(reference.request, api, stream=False), reference, stream=False)


async def test_sglang_parses_whole_answers_of_a_format_that_the_gateway_streams(rig):
    family = replace(QWEN_3, reasoning_parser="")
    engine = await rig.start(family)
    await engine.dictate('<tool_call>\n{"name":"shell","arguments":{"seconds":1}}\n</tool_call>' + family.end)
    reply = await rig.ask(CALL.request(family), stream=False)
    assert reply.arguments == {0: '{"seconds": 1}'}  # SGLang's spacing


async def test_whole_answer_has_every_call_of_interns1(rig):
    family = family_of("interns1")
    engine = await rig.start(family)
    await engine.dictate(SEVERAL_CALLS.output(family))
    assert (await rig.ask(SEVERAL_CALLS.request(family), stream=False)).answer.calls == SEVERAL_CALLS.calls


async def test_whole_answer_after_a_kill(rig):
    engine = await rig.start(GLM_47)
    reference = await rig.ask_sglang(engine, FINAL_BRACKET)
    position = engine.model.position_after(IN_TEXT, reference.output)
    await engine.repeat(reference, hold_after=position)
    headers = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
    asking = asyncio.create_task(rig.ask(reference.request, stream=False, headers=headers))
    await until(engine.has_parsed, 30, "the answer has begun")
    successor = await rig.start(GLM_47)
    await successor.repeat(reference)
    await rig.kill(engine)
    reply = await asking
    assert reply.text == FINAL_BRACKET.text
    assert_same_answer(reply, reference, stream=False)
    (replay,) = await successor.requests()
    assert len(replay["prompt"]) > len(reference.scheduled["prompt"])

    streamed = Chat()
    stream_id = reply.response.headers["x-infctl-request-id"]
    streamed.attach(await rig.stage.http.get(f"{rig.stage.cluster.url}/v1/streams/{stream_id}"))
    assert (await streamed.read_to_end()).answer == reply.answer
