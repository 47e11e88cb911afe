"""For every parser of the installed SGLang, the gateway answers as SGLang's own chat route does."""

import re
from dataclasses import replace

import pytest

from tests.parity.call_syntax import JSON_LIST
from tests.parity.cases import ANSWER, CALL, CASES, CORE_CASES, NAMED, SEVERAL_CALLS, STRICT_TOOLS, cases_of
from tests.parity.clients import APIS, Chat
from tests.parity.comparison import GRAMMARS, assert_same_answer, assert_sglang_understood, scheduler_input
from tests.parity.families import FAMILIES, GLM_47, KIMI_K3, MAIN_FAMILIES, QWEN_3, QWEN_CODER, UNCHECKED

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

# the next tag tells if it ends the value
UNDECIDED_TAG = re.compile(r"</(?:parameter|steptml:parameter|arg_value)>\s*(?:<[^<>]*)?\Z")


async def test_every_parser_has_cases_or_a_reason(rig):
    families = [family for family in FAMILIES if rig.has_parsers(family)]
    assert set(rig.installed["reasoning"]) - {family.reasoning_parser for family in families} <= set(UNCHECKED)
    assert set(rig.installed["tools"]) - {family.tool_parser for family in families} <= set(UNCHECKED)


@pytest.mark.parametrize("family", FAMILIES, ids=str)
async def test_gateway_equals_sglang(rig, family, subtests):
    cases = CASES if family in (QWEN_3, GLM_47) else CORE_CASES  # the gateway parses one, and the engine the other
    await check_cases(rig, family, cases, [Chat], subtests)


async def test_forced_call_without_a_grammar_from_sglang(rig, subtests):
    (hunyuan,) = (family for family in FAMILIES if family.tool_parser == "hunyuan")
    await check_cases(rig, hunyuan, [NAMED], [Chat], subtests)


@pytest.mark.long
@pytest.mark.parametrize("family", FAMILIES, ids=str)
async def test_all_cases_equal_sglang(rig, family, subtests):
    await check_cases(rig, family, CASES, APIS if family in MAIN_FAMILIES else [Chat], subtests)


async def check_cases(rig, family, cases, apis, subtests):
    engine = await rig.start(family)
    for case in cases_of(family, cases):
        with subtests.test(case.name):
            if case.name in family.refused_cases:
                for url in (engine.record.url, rig.stage.cluster.url):
                    assert (await rig.ask(case.request(family), url=url)).response.status == 400
                continue
            reference = await rig.ask_sglang(engine, case)
            assert_sglang_understood(reference)
            if case.is_forced and family.tool_parser != "muse":  # no grammar forces its calls
                await check_forced_call(rig, engine, reference, apis)
                continue
            for api in apis:
                await check_streamed_and_whole(rig, engine, reference, api)
                if case.name in (ANSWER.name, CALL.name):
                    await check_streams_as_early(rig, engine, reference, api)


@pytest.mark.long
@pytest.mark.parametrize("frame_tokens", [3, 50])
@pytest.mark.parametrize("family", [QWEN_3, QWEN_CODER, GLM_47, KIMI_K3], ids=str)
async def test_larger_frames_change_nothing(rig, family, frame_tokens, subtests):
    engine = await rig.start(family)
    for case in cases_of(family):
        if case.is_cut or case == SEVERAL_CALLS:
            with subtests.test(case.name):
                reference = await rig.ask_sglang(engine, case)
                await engine.repeat(reference, frame_tokens=frame_tokens)
                await check_streamed_and_whole(rig, engine, reference, Chat)


async def check_forced_call(rig, engine, reference, apis):
    """The prompt is SGLang's for the request, and the grammar is SGLang's for strict tools."""
    tools = STRICT_TOOLS[:1] if reference.case.name == NAMED.name else STRICT_TOOLS
    await rig.ask(reference.request | {"tools": tools}, stream=False, url=engine.record.url)
    scheduled = (await engine.requests())[-1] | {"prompt": reference.scheduled["prompt"]}
    if any(map(scheduled.get, GRAMMARS)):
        for api in apis:
            await check_streamed_and_whole(rig, engine, replace(reference, scheduled=scheduled), api)
    else:
        await engine.dictate(reference.case.output(replace(reference.family, calls=JSON_LIST)))
        for stream in (True, False):
            assert_same_answer(await rig.ask(reference.request, stream=stream), reference, stream=stream)
    request = (await engine.requests())[-1]
    assert any("seconds" in str(request.get(name)) for name in GRAMMARS), "the grammar lacks the tool's parameters"


async def check_streamed_and_whole(rig, engine, reference, api):
    for stream in (True, False):
        reply = await rig.ask(reference.request, api, stream=stream)
        assert_same_answer(reply, reference, stream=stream)
    for request in (await engine.requests())[-2:]:
        assert scheduler_input(request) == scheduler_input(reference.scheduled)


async def check_streams_as_early(rig, engine, reference, api):
    """Hold the engine after each token for which SGLang sent something, until the gateway has sent as much."""
    timeline = {int(position): progress for position, progress in reference.streamed.timeline.items()}
    ids = engine.model.tokenizer.encode(reference.output).ids
    for position in list(timeline):
        if UNDECIDED_TAG.search(engine.model.tokenizer.decode(ids[:position], skip_special_tokens=False)):
            del timeline[position]
    await engine.hold_after(min(timeline))
    reply = await rig.send(reference.request, api)
    for position, progress in timeline.items():
        await engine.hold_after(position)
        try:
            await reply.catch_up(progress)
        except TimeoutError:
            pytest.fail(f"after {position} tokens SGLang has sent {progress}, and {api.path} {reply.progress}")
    await engine.hold_after(None)
    assert_same_answer(await reply.read_to_end(), reference)
