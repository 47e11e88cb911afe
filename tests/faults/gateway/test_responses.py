"""The Responses API through the official OpenAI client, across the death of a worker and of a gateway."""

import asyncio
import json

import openai
import pydantic
import pytest
import pytest_asyncio
from openai.types.responses import Response, ResponseStreamEvent

from tests.faults.gateway.recited_calls import CALLS, FAST_RESTART, LOOK, SIM, THOUGHT, WAIT, answer, format_call
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

TOOLS = [{"type": "function", "strict": False, **tool["function"]} for tool in (LOOK, WAIT)]
EVENT = pydantic.TypeAdapter(ResponseStreamEvent)
LONG = "On and on, \N{GRINNING FACE} 漢字. " * 40 + "End."  # takes over five seconds
SHORT = answer("So.", CALLS[1:])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with running(tmp_path_factory.mktemp("cluster"), tp=1, sim=SIM, **FAST_RESTART) as cluster:
        yield cluster


def connect(url):
    return openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=120)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ai(cluster):
    async with connect(cluster.url) as client:
        yield client.responses


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def other(cluster):
    """A client of a second gateway."""
    url, admin = await cluster.spawn_gateway("gw2", "gw2")

    async def routes():
        return (await cluster.get(admin + "/v1/status"))["routable"]

    await until(routes, 60, "gw2 routes")
    async with connect(url) as client:
        yield client.responses


def request_for(text, **more):
    return {"model": "tiny", "input": f"Say exactly: {text}", "temperature": 0, **more}


def content(response):
    """Return the reasoning, text and calls of a response, after checking it against the client's types."""
    Response.model_validate(response.to_dict())
    thought = "".join(item.content[0].text for item in response.output if item.type == "reasoning")
    return thought, response.output_text, [(i.name, i.arguments) for i in response.output if i.type == "function_call"]


def deltas(events, kind):
    return "".join(event.delta for event in events if event.type == f"response.{kind}.delta")


def check_events(events):
    """Check the numbers, order and indexes of a whole stream, and that it adds up to the response that it returns."""
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert [event.type for event in events[:2]] == ["response.created", "response.in_progress"]
    final = events[-1].response
    done = []
    open_item_id = None
    for event in events[2:-1]:
        EVENT.validate_python(event.to_dict())
        assert event.output_index == len(done)
        if event.type == "response.output_item.added":
            assert open_item_id is None
            open_item_id = event.item.id
        elif event.type == "response.output_item.done":
            assert event.item.id == open_item_id
            done = [*done, event.item.to_dict()]
            open_item_id = None
        else:
            assert event.item_id == open_item_id
    assert done == [item.to_dict() for item in final.output] and final.id == events[0].response.id
    thought, text, calls = content(final)
    assert (deltas(events, "reasoning_text"), deltas(events, "output_text")) == (thought, text)
    assert deltas(events, "function_call_arguments") == "".join(arguments for _, arguments in calls)
    return final


async def collect(stream, events):
    async for event in await stream:
        events.append(event)
    return events


async def wait_until_ended(responses, response_id):
    """Return a response as another gateway has it once it has ended."""

    async def ended():
        try:
            response = await responses.retrieve(response_id)
        except openai.NotFoundError:
            return None
        return response if response.status != "in_progress" else None

    return await until(ended, 60, "the response has ended", every=0.1)


async def test_a_response_is_the_same_whole_streamed_and_retrieved(ai, other):
    request = request_for(SHORT, tools=TOOLS, instructions="Be brief.", metadata={"job": "7"})
    whole = await ai.create(**request)
    streamed = check_events(await collect(ai.create(stream=True, **request), []))
    assert content(whole) == content(streamed) == ("So.", "Let me look.", CALLS[1:])
    assert (whole.status, whole.instructions, whole.metadata) == ("completed", "Be brief.", {"job": "7"})
    assert 0 < whole.usage.output_tokens_details.reasoning_tokens < whole.usage.output_tokens
    assert whole.usage.output_tokens_details == streamed.usage.output_tokens_details
    for response in (whole, streamed):
        assert await ai.retrieve(response.id) == response == await wait_until_ended(other, response.id)


async def test_the_clients_helpers_parse_structured_output(ai):
    class City(pydantic.BaseModel):
        name: str

    request = request_for('{"name": "Oslo"}', text_format=City)
    assert (await ai.parse(**request)).output_parsed == City(name="Oslo")
    async with ai.stream(**request) as stream:
        snapshots = [event.snapshot async for event in stream if event.type == "response.output_text.delta"]
        assert (await stream.get_final_response()).output_parsed == City(name="Oslo")
    assert snapshots[-1] == '{"name": "Oslo"}'


async def test_custom_and_namespaced_tools_and_reasoning_summaries(ai):
    tools = [
        {"type": "custom", "name": "patch"},
        {"type": "namespace", "name": "files", "description": "", "tools": [TOOLS[1]]},
    ]
    text = (
        "<think>So.</think>" + format_call("patch", json.dumps({"input": "+ a\n- b"})) + format_call("files.wait", "{}")
    )
    request = request_for(text, tools=tools, reasoning={"summary": "auto"}, include=["reasoning.encrypted_content"])
    async with ai.stream(**request) as stream:
        events = [event async for event in stream]
        thought, patch, wait = (await stream.get_final_response()).output
    assert deltas(events, "reasoning_summary_text") == thought.summary[0].text == "So." and thought.encrypted_content
    assert (patch.type, patch.name, patch.input) == ("custom_tool_call", "patch", "+ a\n- b")
    assert deltas(events, "custom_tool_call_input") == patch.input
    assert (wait.type, wait.namespace, wait.name, wait.arguments) == ("function_call", "files", "wait", "{}")


async def test_the_token_limit_leaves_a_response_incomplete(ai):
    events = await collect(ai.create(stream=True, **request_for(LONG, max_output_tokens=3)), [])
    cut = check_events(events)
    assert (events[-1].type, cut.status, cut.output[0].status) == ("response.incomplete", "incomplete", "incomplete")
    assert (cut.incomplete_details.reason, cut.usage.output_tokens) == ("max_output_tokens", 3)
    roomy = await ai.create(**request_for("Yes.", max_output_tokens=10**9, include=["message.output_text.logprobs"]))
    assert content(roomy)[1] == "Yes." and len(roomy.output[0].content[0].logprobs) == roomy.usage.output_tokens


async def test_a_conversation_continues_by_id_by_reference_or_by_value(ai, other):
    first = await ai.create(**request_for(SHORT, tools=TOOLS, instructions="Only for the first turn."))
    await wait_until_ended(other, first.id)
    question = {"role": "user", "content": f"Say exactly: {SHORT}"}
    result = {"type": "function_call_output", "call_id": first.output[-1].call_id, "output": "Say exactly: Done."}
    references = [{"type": "item_reference", "id": item.id} for item in first.output]
    forms = [
        {"input": [result], "previous_response_id": first.id},
        {"input": [question, *references, result]},
        {"input": [question, *first.output, result]},
    ]
    second_turns = [await other.create(model="tiny", tools=TOOLS, **form) for form in forms]
    assert {(turn.output_text, turn.usage.input_tokens) for turn in second_turns} == {
        ("Done.", second_turns[0].usage.input_tokens)
    }
    await other.delete(first.id)
    for responses in (ai, other):
        for call in (responses.retrieve, responses.cancel, responses.delete):
            with pytest.raises(openai.NotFoundError):
                await call(first.id)
    with pytest.raises(openai.NotFoundError) as refused:
        await ai.create(model="tiny", **forms[0])
    assert (refused.value.code, refused.value.param) == ("previous_response_not_found", "previous_response_id")
    for later in (
        {"previous_response_id": second_turns[0].id, "input": "x"},
        {"input": [*references, {"id": second_turns[1].output[0].id}]},
    ):
        assert (await other.create(model="tiny", max_output_tokens=1, **later)).usage.output_tokens == 1


async def test_without_store_nothing_is_kept(ai):
    response = await ai.create(extra_headers={"x-infctl-resume": "on"}, **request_for("Yes.", store=False))
    with pytest.raises(openai.NotFoundError):
        await ai.retrieve(response.id)


async def test_a_background_response_is_polled_and_cancelled_at_any_gateway(ai, other):
    events = []
    reader = asyncio.create_task(collect(ai.create(stream=True, background=True, **request_for(LONG * 2)), events))
    await until(lambda: deltas(events, "output_text"), 60, "text")
    running_id = events[0].response.id
    assert (await other.retrieve(running_id)).status == "in_progress"
    with pytest.raises(openai.BadRequestError, match="still in progress"):
        await other.create(previous_response_id=running_id, **request_for("No."))
    cancelled = await other.cancel(running_id)
    assert cancelled.status == "cancelled" and cancelled.output_text and LONG.startswith(cancelled.output_text[:5])
    with pytest.raises(openai.APIError, match="cancelled"):
        await reader
    assert await ai.cancel(running_id) == await ai.retrieve(running_id) == cancelled

    queued = await ai.create(background=True, **request_for("Later."))
    assert (queued.status, queued.output) == ("in_progress", [])
    assert (await wait_until_ended(other, queued.id)).output_text == "Later."
    with pytest.raises(openai.BadRequestError, match="background: true and stream: true"):
        await ai.retrieve(queued.id, stream=True)


async def test_failover_inside_text_reasoning_or_a_call(cluster, ai):
    arguments = json.dumps({"where": LONG}, ensure_ascii=False)
    cases = {
        "output_text": (LONG, ("", LONG, [])),
        "reasoning_text": (f"<think>{LONG}</think>Yes.", (LONG, "Yes.", [])),
        "function_call_arguments": (format_call("look", arguments), ("", "", [("look", arguments)])),
    }
    seen = {kind: [] for kind in cases}
    main, *_ = await cluster.tree("a")
    request = {"stream": True, "tools": TOOLS, "extra_headers": {"x-infctl-group": "a"}}
    readers = asyncio.gather(
        *(collect(ai.create(**request_for(cases[kind][0], **request)), seen[kind]) for kind in cases)
    )
    await until(lambda: all(deltas(seen[kind], kind) for kind in cases), 60, "every stream is inside its item")
    main.kill()
    for events, (_, expected) in zip(await readers, cases.values(), strict=True):
        final = check_events(events)
        assert content(final) == expected and final.usage.infctl["recomputed_tokens"]


async def test_the_client_resumes_at_another_gateway(cluster, ai, other):
    """The last test here: it kills the first gateway."""
    stored = await ai.create(**request_for("Kept."))
    calls = [("look", json.dumps({"where": LONG}, ensure_ascii=False))]
    polled = await ai.create(background=True, **request_for(LONG))
    events = []
    async with await ai.create(
        stream=True, background=True, **request_for(answer(THOUGHT[:40], calls), tools=TOOLS)
    ) as stream:
        async for event in stream:
            events.append(event)
            if deltas(events, "reasoning_text"):
                break
    response_id = events[0].response.id
    after = events[-1].sequence_number
    async with await other.retrieve(response_id, stream=True, starting_after=after) as stream:  # relayed
        async for event in stream:
            events.append(event)
            if len(deltas(events, "function_call_arguments")) > 30:
                break
    await until(lambda: cluster.store.get(cluster.keys.response(stored.id[5:])), 60, "the response is in etcd")
    await until(lambda: cluster.store.get(cluster.keys.prompt(polled.id[5:])), 60, "the request is journalled")
    cluster.processes["gateway"].kill()
    cluster.processes["gateway"].wait(30)
    assert (await other.retrieve(polled.id)).id == polled.id
    await collect(other.retrieve(response_id, stream=True, starting_after=events[-1].sequence_number), events)
    final = check_events(events)
    assert content(final) == (THOUGHT[:40], "Let me look.", calls) and final.usage.infctl["recomputed_tokens"]
    async with other.stream(response_id=response_id, starting_after=after) as again:
        assert [(e.sequence_number, e.type) async for e in again] == [
            (e.sequence_number, e.type) for e in events[after + 1 :]
        ]
    assert (await wait_until_ended(other, polled.id)).output_text == LONG
    with pytest.raises(openai.BadRequestError, match="retrieve it without stream"):  # it has no journal
        await other.retrieve(stored.id, stream=True)
    assert await other.retrieve(stored.id) == stored
    following = await other.create(previous_response_id=response_id, **request_for("Done."))
    assert following.output_text == "Done." and following.usage.input_tokens > len(LONG) // 2
