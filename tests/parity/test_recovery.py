"""An answer equals SGLang's uninterrupted one after a kill, a resume or a takeover, or it ends with a typed error."""

from dataclasses import replace
from functools import partial

import pytest

from tests.parity.cases import CALL, IN_ARGUMENTS, IN_REASONING, REASONING, SEVERAL_CALLS
from tests.parity.clients import APIS, Answer, Chat, Messages, Responses
from tests.parity.comparison import assert_same_answer, scheduler_input
from tests.parity.families import FAMILIES, GLM_47, KIMI_K3, MAIN_FAMILIES, QWEN_3, QWEN_CODER
from tests.support.clients.stream_client import until

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]
OTHER_FAMILIES = [pytest.param(family, marks=pytest.mark.long) for family in FAMILIES if family not in MAIN_FAMILIES]
APIS_WITH_EVENT_IDS = (Chat, Messages)
few_families = pytest.mark.parametrize(
    "family", [QWEN_3, GLM_47, pytest.param(KIMI_K3, marks=pytest.mark.long)], ids=str
)


async def stream_until(rig, engine, reference, word, *, apis=APIS, frame_tokens=1, **options):
    """Start a stream on each API, and hold them all at the last frame that ends by `word`."""
    position = engine.model.position_after(word, reference.output)
    position -= position % frame_tokens
    await engine.repeat(reference, hold_after=position, frame_tokens=frame_tokens)
    replies = [await rig.send(reference.request, api, **options) for api in apis]
    for reply in replies:
        if isinstance(reply, Responses):
            await reply.catch_up(replies[0].progress)
        else:
            await reply.read_to_position(position)
    return replies


async def check_kill(rig, engine, reference, words, frame_tokens=1):
    """Kill the engine while it holds streams at each of `words`."""
    replies = []
    for word in reversed(words):  # an earlier hold keeps the later streams where they are
        replies += await stream_until(rig, engine, reference, word, frame_tokens=frame_tokens)
    successor = await rig.start(reference.family)
    await successor.repeat(reference, frame_tokens=frame_tokens)
    await rig.kill(engine)
    for reply in replies:
        assert_same_answer(await reply.read_to_end(), reference)
    replays = await successor.requests()
    assert len(replays) == len(replies)
    original = scheduler_input(reference.scheduled)
    for replay in replays:
        carried = len(replay["prompt"]) - len(original["prompt"])
        assert carried > 0
        changes = {"prompt": replay["prompt"], "max_new_tokens": original["max_new_tokens"] - carried}
        assert scheduler_input(replay) == original | changes


@pytest.mark.parametrize("family", MAIN_FAMILIES + OTHER_FAMILIES, ids=str)
async def test_kill_inside_reasoning_and_arguments(rig, family):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, SEVERAL_CALLS)
    words = [IN_REASONING, IN_ARGUMENTS] if family.reasoning_parser else [IN_ARGUMENTS]
    await check_kill(rig, engine, reference, words)


@few_families
@pytest.mark.parametrize("frame_tokens", [pytest.param(3, marks=pytest.mark.long), 50])
async def test_kill_with_larger_frames(rig, family, frame_tokens):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, SEVERAL_CALLS)
    await check_kill(rig, engine, reference, ["🚢"], frame_tokens)


@few_families
async def test_resume(rig, family):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, SEVERAL_CALLS)
    for word in (IN_REASONING, IN_ARGUMENTS):
        replies = await stream_until(
            rig, engine, reference, word, apis=APIS_WITH_EVENT_IDS, headers={"x-infctl-resume": "on"}
        )
        await engine.hold_after(None)
        for reply in replies:
            await rig.resume(reply)
            assert_same_answer(await reply.read_to_end(), reference)


@few_families
@pytest.mark.parametrize("journal", ["sync", "interval"])
async def test_gateway_takeover(rig, family, journal):
    cluster = rig.stage.cluster
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, SEVERAL_CALLS)
    name = f"owner-{engine.pid}"
    url, admin = await cluster.spawn_gateway(name, name)

    async def is_routable():
        return (await cluster.get(admin + "/v1/status"))["routable"]

    await until(is_routable, 30, "the second gateway routes to the engine")
    headers = {"x-infctl-resume": "on", "x-infctl-journal": journal}
    replies = await stream_until(
        rig, engine, reference, IN_ARGUMENTS, apis=APIS_WITH_EVENT_IDS, url=url, headers=headers
    )
    for reply in replies:
        prompt_key = cluster.keys.prompt(reply.response.headers["x-infctl-request-id"])  # may follow the record
        await until(partial(cluster.store.get, prompt_key), 30, "the request is journalled")
    cluster.processes[name].kill()
    cluster.processes[name].wait(30)
    await engine.hold_after(None)
    for reply in replies:
        await rig.resume(reply)
        assert_same_answer(await reply.read_to_end(), reference)


async def test_parser_exception_fails_only_its_request(rig):
    engine = await rig.start(QWEN_CODER)
    reference = await rig.ask_sglang(engine, CALL)
    await engine.repeat(reference, parser_fault="raises")
    for api in APIS:
        for stream in (True, False):
            reply = await rig.ask(reference.request, api, stream=stream)
            assert reply.error
            assert not reply.text
            if api is Chat:
                assert reply.error["type"] == "internal"
    await engine.repeat(reference)
    assert_same_answer(await rig.ask(reference.request), reference)


@pytest.mark.parametrize("has_matching_worker", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_replay_on_a_worker_that_parses_differently(rig, has_matching_worker):
    engine = await rig.start(QWEN_CODER)
    reference = await rig.ask_sglang(engine, CALL)
    (reply,) = await stream_until(rig, engine, reference, IN_REASONING, apis=[Chat])
    different = await rig.start(QWEN_CODER)  # of idle groups, the one started first gets a request
    await different.repeat(reference, parser_fault="differs")
    if has_matching_worker:
        await (await rig.start(QWEN_CODER)).repeat(reference)
    await rig.kill(engine)
    await reply.read_to_end()
    assert await different.has_parsed()
    if has_matching_worker:
        assert_same_answer(reply, reference)
    else:
        assert reply.error["type"] == "unavailable"
        assert REASONING.startswith(reply.reasoning)


async def test_replay_of_30000_tokens(rig):
    case = replace(CALL, reasoning=REASONING + " look it up" * 10_000, fields={"max_tokens": 40_000})
    engine = await rig.start(GLM_47)
    prompt = (await rig.ask_sglang(engine, CALL)).scheduled["prompt"]
    await engine.dictate(case.output(GLM_47), hold_after=30_000, frame_tokens=500)
    reply = await rig.send(case.request(GLM_47))
    await reply.read_to_position(30_000)
    successor = await rig.start(GLM_47)
    await successor.dictate(case.output(GLM_47), prompt_length=len(prompt))
    await rig.kill(engine)
    assert (await reply.read_to_end()).answer == Answer(case.reasoning, "", case.calls, "tool_calls")
    (replay,) = await successor.requests()
    assert len(replay["prompt"]) == len(prompt) + 30_000
