"""Chat responses with reasoning and tool calls, including formats that a worker must parse."""

import asyncio
import json
from typing import Any

import pytest

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerResponse
from tests.unit.gateway.protocols.chats import CALL, TOOLS, answered


def test_a_response_has_reasoning_tool_calls_and_reasoning_tokens() -> None:
    answer = answered(ParserOptions("qwen3", "qwen25", TOOLS), f"<think>So.</think>{CALL}")
    body = json.loads(json.dumps(answer.body(), default=vars_of))
    (choice,) = body["choices"]
    function = {"name": "look", "arguments": '{"a": 1}'}
    assert choice["finish_reason"] == "tool_calls"
    assert choice["message"] == {
        "role": "assistant",
        "content": None,
        "reasoning_content": "So.",
        "tool_calls": [{"index": 0, "id": "call_r1_0", "type": "function", "function": function}],
    }
    assert body["usage"]["completion_tokens_details"] == {"reasoning_tokens": len("<think>So.</think>")}


def vars_of(struct: Any) -> Any:
    return {name: getattr(struct, name) for name in struct.__struct_fields__}


def test_reasoning_that_stays_in_the_content_is_counted() -> None:
    parsing = ParserOptions(inline="qwen3")
    assert answered(parsing, "<think>So.</think>Yes.", stream=True).usage().reasoning_tokens == 18
    assert answered(parsing, "Yes.", stream=True).usage().reasoning_tokens == 0
    body = answered(parsing, "<think>So.</think>Yes.").body()
    assert (body["choices"][0]["message"]["content"], body["usage"].reasoning_tokens) == (
        "<think>So.</think>Yes.",
        18,
    )


def test_output_without_reasoning_counts_no_reasoning_tokens() -> None:
    usage = answered(ParserOptions("qwen3"), "Yes.").usage()
    assert usage.reasoning_tokens == 0 and usage.completion_tokens == 4


async def test_a_worker_parses_formats_that_the_gateway_cannot() -> None:
    worker_calls: list[Any] = []

    async def ask(path: str, body: dict[str, Any]) -> WorkerResponse:
        worker_calls.append((path, body))
        if path == "/separate_reasoning":
            return WorkerResponse("a", 200, b'{"reasoning_text":"So.","text":"Go!"}')
        return WorkerResponse(
            "a", 200, b'{"normal_text":"Go","calls":[{"tool_index":0,"name":"look","parameters":"{}"}]}'
        )

    answer = answered(ParserOptions("gpt-oss", "pythonic", TOOLS), "marks of all kinds", ask=ask)
    assert not answer.done.is_set(), "the answer waits for the worker"
    await asyncio.wait_for(answer.done.wait(), 15)
    (choice,) = answer.body()["choices"]
    assert (choice["message"]["reasoning_content"], choice["message"]["content"]) == ("So.", "Go")
    assert answer.usage().reasoning_tokens == len("So.")
    assert choice["message"]["tool_calls"][0]["function"] == {"name": "look", "arguments": "{}"}
    assert worker_calls == [
        ("/separate_reasoning", {"text": "marks of all kinds", "reasoning_parser": "gpt-oss"}),
        ("/parse_function_call", {"text": "Go!", "tool_call_parser": "pythonic", "tools": TOOLS}),
    ]


async def times_out(path: str, body: dict[str, Any]) -> WorkerResponse:
    return await asyncio.Future()


async def no_worker(path: str, body: dict[str, Any]) -> WorkerResponse:
    raise NoWorkerResponse("none is ready")


async def malformed(path: str, body: dict[str, Any]) -> WorkerResponse:
    return WorkerResponse("a", 200, b'{"normal_text": 5, "reasoning_text": []}')


@pytest.mark.parametrize("ask", [times_out, no_worker, malformed])
@pytest.mark.parametrize("stream", [False, True])
async def test_failed_remote_parse_is_an_error(ask: Any, stream: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl_daemon.gateway.protocols.chat.remote_parse.PARSE_TIMEOUT", 0.05)
    answer = answered(ParserOptions("gpt-oss", "pythonic", TOOLS), "[look(a=1)]", stream=stream, ask=ask)
    await asyncio.wait_for(answer.done.wait(), 15)
    assert answer.error[0] is ErrorType.UNAVAILABLE
    assert b"look" not in b"".join(answer._queued_frames)


async def test_text_that_would_stall_a_worker_is_not_sent() -> None:
    """SGLang's parser is exponential in the number of arguments and runs on the worker's event loop."""

    async def ask(path: str, body: dict[str, Any]) -> WorkerResponse:
        raise AssertionError("it was asked")

    text = "[look(" + ",".join(f"a{n}={n}" for n in range(40)) + ")]"
    answer = answered(ParserOptions("", "pythonic", TOOLS), text, ask=ask)
    await asyncio.wait_for(answer.done.wait(), 15)
    assert answer.error[0] is ErrorType.INTERNAL
    assert "engine plugin" in answer.error[1]


async def test_cut_answer_needs_no_worker() -> None:
    answer = answered(ParserOptions("", "qwen25", TOOLS), CALL + CALL[:-3], ask=no_worker, stop="ll>")
    await asyncio.wait_for(answer.done.wait(), 15)
    (choice,) = answer.body()["choices"]
    assert choice["finish_reason"] == "stop"
    assert [call["function"] for call in choice["message"]["tool_calls"]] == [{"name": "look", "arguments": '{"a": 1}'}]
