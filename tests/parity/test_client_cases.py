"""Requests and outputs on which other inference servers have failed their clients."""

import json
from dataclasses import replace

import pytest

from tests.parity.call_syntax import Call
from tests.parity.cases import ANSWER, CALL, IN_ARGUMENTS, IN_REASONING, REASONING, SEVERAL_CALLS, SHELL, TEXT, TOOLS
from tests.parity.clients import Answer, Chat, Responses
from tests.parity.comparison import assert_same_answer
from tests.parity.families import END, GLM_47, MAIN_FAMILIES, QWEN_3, QWEN_CODER

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]
gateway_and_engine_parsers = pytest.mark.parametrize("family", [QWEN_3, GLM_47], ids=str)

(MINIMAX,) = (family for family in MAIN_FAMILIES if family.tool_parser == "minimax-m2")  # closes a cut call
CLOCK = Call("clock", {})
# `ResponseResource` in the Open Responses schema requires both.
REQUIRED_FIELDS = """id object created_at status model output tools tool_choice truncation parallel_tool_calls text
    top_p presence_penalty frequency_penalty top_logprobs temperature store background service_tier metadata"""
NULLABLE_FIELDS = """completed_at incomplete_details previous_response_id instructions error reasoning usage
    max_output_tokens max_tool_calls safety_identifier prompt_cache_key"""


async def check_answers(rig, reference):
    for stream in (True, False):
        assert_same_answer(await rig.ask(reference.request, stream=stream), reference, stream=stream)


@gateway_and_engine_parsers
async def test_unusual_requests(rig, family):
    engine = await rig.start(family)
    question = ANSWER.request(family)["messages"]
    cases = [
        replace(ANSWER, fields={"stop": [IN_REASONING]}),
        replace(ANSWER, fields={"stop": [""]}),
        replace(ANSWER, reasoning="", fields={"stop": [""]}),
        replace(ANSWER, fields={"stop": ["pier. And then"]}),  # the text ends with its beginning
        replace(ANSWER, text='{"name": "shell"}', fields={"response_format": {"type": "json_object"}}),
        replace(CALL, calls=(CLOCK, CLOCK, SHELL)),
    ]
    for beginning in ("<think>Easy.</think>Well,", [{"type": "text", "text": "Well,"}]):
        messages = [*question, {"role": "assistant", "content": beginning}]
        cases.append(replace(ANSWER, reasoning="", fields={"messages": messages, "continue_final_message": True}))
    for case in cases:
        await check_answers(rig, await rig.ask_sglang(engine, case))
    await check_added_tool(rig, engine)


async def check_added_tool(rig, engine):
    """A tool that a later item adds is not in the template's list, but its calls are found."""
    reference = await rig.ask_sglang(engine, CALL)
    shell, *others = TOOLS
    added = {"type": "additional_tools", "role": "developer", "tools": [{"type": "function", **shell["function"]}]}
    messages = [{"role": "system", "content": "You code."}, *reference.request["messages"], added]
    for stream in (True, False):
        reply = await rig.ask(reference.request | {"messages": messages, "tools": others}, Responses, stream=stream)
        assert reply.finish == "tool_calls"
        assert [json.loads(arguments) for arguments in reply.arguments.values()] == [SHELL.arguments]


@gateway_and_engine_parsers
async def test_several_calls_in_a_single_frame(rig, family):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, SEVERAL_CALLS)
    await engine.repeat(reference, frame_tokens=1000)
    if family is GLM_47 and rig.installed["version"].startswith("0."):  # it streams one call of each frame
        reference.streamed = await rig.ask(reference.request, url=engine.record.url)
    await check_answers(rig, reference)


async def test_content_is_empty_when_the_limit_ends_the_reasoning(rig):
    engine = await rig.start(QWEN_3)
    reference = await rig.ask_sglang(engine, replace(ANSWER, limit_after=IN_REASONING))
    for reply in (reference.whole, await rig.ask(reference.request, stream=False)):
        assert reply.reasoning
        assert (await reply.response.json())["choices"][0]["message"]["content"] == ""


async def test_response_has_the_fields_of_open_responses(rig):
    engine = await rig.start(QWEN_3)
    await engine.dictate(CALL.output(QWEN_3))
    tool = {"type": "function", "name": "shell"}
    body = {"model": "tiny", "input": "Go.", "tools": [tool], "tool_choice": {"type": "auto"}, "text": {}}
    async with rig.stage.http.post(rig.stage.cluster.url + Responses.path, json=body) as reply:
        response = await reply.json()
    assert set(NULLABLE_FIELDS.split()) <= set(response)
    assert [name for name in REQUIRED_FIELDS.split() if response.get(name) is None] == []
    assert response["tools"] == [tool | {"description": None, "parameters": None, "strict": None}]
    assert (response["tool_choice"], response["text"]) == ("auto", {"format": {"type": "text"}})
    assert response["temperature"] == (await engine.requests())[-1]["temperature"]
    assert response["output"][-1]["name"] == "shell"


async def test_missing_and_null_arguments(rig):
    engine = await rig.start(QWEN_3)
    request = replace(CALL, reasoning="").request(QWEN_3)
    for call, arguments in [('{"name": "clock"}', {}), ('{"name": "clock", "arguments": null}', None)]:
        await engine.dictate(f"<tool_call>\n{call}\n</tool_call>{END}")
        for stream in (True, False):
            reply = await rig.ask(request, stream=stream)
            assert reply.answer == Answer("", "", (Call("clock", arguments),), "tool_calls")


@pytest.mark.parametrize("family", [QWEN_3, QWEN_CODER, MINIMAX], ids=str)
async def test_stop_token_cuts_a_call_unless_it_is_an_end_token(rig, family):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, replace(CALL, fields={"stop_token_ids": engine.model.end_ids}))
    await check_answers(rig, reference)
    for word in (IN_ARGUMENTS, str(SHELL.arguments["seconds"])):
        output = reference.output.partition(word)[0] + word
        request = reference.request | {"stop_token_ids": engine.model.tokenizer.encode(output).ids[-1:]}
        await engine.dictate(output)
        streamed = (await rig.ask(request)).answer
        whole = (await rig.ask(request, stream=False)).answer
        assert streamed.finish == whole.finish == "stop"
        assert isinstance(streamed.calls[0].arguments, str)
        assert not whole.calls


class TwoChoices(Chat):
    def __init__(self):
        super().__init__()
        self.choices = [Chat(), Chat()]

    def _read_event(self, event):
        for choice in event.get("choices", ()):
            self.choices[choice["index"]]._read_event({"choices": [choice]})


async def replace_engine(rig, engine, reference):
    successor = await rig.start(reference.family)
    await successor.repeat(reference)
    await rig.kill(engine)


@gateway_and_engine_parsers
async def test_two_choices_of_a_long_chat_through_a_kill(rig, family):
    tools = [{"type": "function", "function": TOOLS[0]["function"] | {"name": f"shell_{index}"}} for index in range(37)]
    messages = [{"role": role, "content": REASONING * 10} for role in ["user", "assistant"] * 100 + ["user"]]
    engine = await rig.start(family)
    case = replace(SEVERAL_CALLS, fields={"tools": TOOLS + tools, "messages": messages})
    reference = await rig.ask_sglang(engine, case)
    await engine.repeat(reference, hold_after=engine.model.position_after(IN_ARGUMENTS, reference.output))
    reply = await rig.send(reference.request | {"n": 2}, TwoChoices)
    await reply.read_until(lambda: all(choice.names for choice in reply.choices))
    await replace_engine(rig, engine, reference)
    await reply.read_to_end()
    for choice in reply.choices:
        assert_same_answer(choice, reference)


@gateway_and_engine_parsers
async def test_stop_string_after_a_kill(rig, family):
    engine = await rig.start(family)
    reference = await rig.ask_sglang(engine, replace(ANSWER, fields={"stop": [" six, from"]}))
    await engine.repeat(reference, hold_after=engine.model.position_after("six,", reference.output))
    reply = await rig.send(reference.request)
    await reply.read_until(lambda: reply.text.endswith("leaves at"))
    await replace_engine(rig, engine, reference)
    assert_same_answer(await reply.read_to_end(), reference)
    assert reply.text.strip() == TEXT.partition(" six")[0]
