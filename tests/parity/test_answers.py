"""For every parser of the installed SGLang, the gateway answers as SGLang's own chat route does."""

from __future__ import annotations

import pytest

from tests.parity.cases import ANSWER, CALL, SEVERAL_CALLS, cases_of
from tests.parity.clients import APIS, Chat
from tests.parity.comparison import assert_same_answer, assert_sglang_understood, scheduler_input
from tests.parity.families import FAMILIES, GLM_47, KIMI_K3, MAIN_FAMILIES, QWEN_3, QWEN_CODER, UNCHECKED

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]


async def test_every_parser_has_cases_or_a_reason(rig):
    families = [family for family in FAMILIES if rig.has_parsers(family)]
    assert set(rig.installed["reasoning"]) - {family.reasoning_parser for family in families} <= set(UNCHECKED)
    assert set(rig.installed["tools"]) - {family.tool_parser for family in families} <= set(UNCHECKED)


@pytest.mark.parametrize("family", FAMILIES, ids=str)
async def test_gateway_equals_sglang(rig, family, subtests):
    engine = await rig.start(family)
    apis = APIS if family in MAIN_FAMILIES else [Chat]
    for case in cases_of(family):
        with subtests.test(case.name):
            if case.name in family.refused_cases:
                for url in (engine.record.url, rig.stage.cluster.url):
                    assert (await rig.ask(case.request(family), url=url)).response.status == 400
                continue
            reference = await rig.ask_sglang(engine, case)
            assert_sglang_understood(reference)
            for api in apis:
                await check_streamed_and_whole(rig, engine, reference, api)
                if case.name in (ANSWER.name, CALL.name):
                    await check_streams_as_early(rig, engine, reference, api)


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


async def check_streamed_and_whole(rig, engine, reference, api):
    for stream in (True, False):
        reply = await rig.ask(reference.request, api, stream=stream)
        assert_same_answer(reply, reference, stream=stream)
    for request in (await engine.requests())[-2:]:
        assert scheduler_input(request) == scheduler_input(reference.scheduled)


async def check_streams_as_early(rig, engine, reference, api):
    """Hold the engine after each token for which SGLang sent something, until the gateway has sent as much."""
    timeline = {int(position): progress for position, progress in reference.streamed.timeline.items()}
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
