"""Without the plugin, the gateway makes up for what SGLang's parser routes do not know."""

import json
from unittest.mock import AsyncMock

from infctl.domain.parsing.output import ParserOptions
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.routing.worker_rpc import WorkerResponse
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.fake_streams import stream_of
from tests.unit.gateway.protocols.chats import CALL, TOOLS, answered, read


def worker_with(**reply):
    return AsyncMock(return_value=WorkerResponse("a", 200, json.dumps(reply).encode()))


async def parse(options, text, worker, *, is_cut=False):
    parser = ChoiceParser(options, TOKENIZER, worker, "r1", stream_of().job)
    await parser.close([], text, is_cut=is_cut)
    return parser.last


async def test_reasoning_opened_by_the_prompt_is_reopened_for_the_worker():
    options, _, _ = read("x<think>", "not-released-yet")
    worker = worker_with(reasoning_text="So.", text="Yes.")
    assert await parse(options, "So.</think>Yes.", worker) == [("reasoning", "So."), ("text", "Yes.")]
    assert worker.call_args.args[1]["text"] == "<think>So.</think>Yes."


async def test_cut_call_that_the_worker_closed_stays_open():
    worker = worker_with(calls=[{"name": "look", "parameters": '{"a": 1}'}] * 2)
    deltas = await parse(ParserOptions(calls="pythonic", tools=TOOLS), "[look(a=1), look(a=1", worker, is_cut=True)
    assert deltas == [("call", "look"), ("arguments", '{"a": 1}'), ("call", "look"), ("arguments", "{")]


async def test_glm_strings_stay_as_written():
    arguments = "".join(f"<arg_key>{name}</arg_key><arg_value>3.10</arg_value>" for name in ("version", "size"))
    worker = worker_with(calls=[{"name": "look", "parameters": '{"version": "3.1", "size": 3.1}'}])
    deltas = await parse(ParserOptions(calls="glm47", tools=TOOLS), f"<tool_call>look{arguments}</tool_call>", worker)
    assert deltas == [("call", "look"), ("arguments", '{"version": "3.10", "size": 3.1}')]


def test_whole_answer_leaves_out_a_cut_call():
    answer = answered(ParserOptions(calls="qwen25", tools=TOOLS), CALL + CALL.partition("}")[0], stop="}")
    (choice,) = answer.body()["choices"]
    assert [call["function"]["arguments"] for call in choice["message"]["tool_calls"]] == ['{"a": 1}']
    assert choice["finish_reason"] == "stop"
