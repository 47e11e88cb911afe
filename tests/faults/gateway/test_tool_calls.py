"""Reasoning and tool calls through the official OpenAI client, streamed or not, across a worker failure."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp
import openai
import pytest
import pytest_asyncio
from openai.types.chat import ChatCompletionChunk

from tests.faults.gateway.recited_calls import CALLS, FAST_RESTART, LOOK, PLACE, SIM, THOUGHT, WAIT, answer, format_call
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

TOOLS = [LOOK, WAIT]


ANSWER = answer(THOUGHT, CALLS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("cluster"), sim=SIM, **FAST_RESTART) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    await shared.healthy("a", "b")
    yield shared


def client(cluster: Cluster, group: str = "") -> dict[str, Any]:
    headers = {"x-infctl-group": group} if group else {}
    return {
        "base_url": f"{cluster.url}/v1",
        "api_key": "none",
        "default_headers": headers,
        "max_retries": 0,
        "timeout": 60,
    }


def request_for(text: str, **more: Any) -> dict[str, Any]:
    """A chat that is answered with `text`."""
    messages = [{"role": "user", "content": f"Say exactly: {text}"}]
    return {"model": "tiny", "messages": messages, "temperature": 0, "max_tokens": 3000, "tools": TOOLS, **more}


class ChatOutput:
    """What a client keeps of one choice of a stream."""

    def __init__(self) -> None:
        self.reasoning = ""
        self.content = ""
        self.calls: list[list[str]] = []
        self.ids: list[str] = []
        self.finish = ""
        self.usage: Any = None
        self.logprobs = 0

    def add_chunk(self, chunk: Any, index: int = 0) -> None:
        self.usage = chunk.usage or self.usage
        for choice in chunk.choices:
            if choice.index != index:
                continue
            delta = choice.delta
            self.reasoning += getattr(delta, "reasoning_content", None) or ""
            self.content += delta.content or ""
            self.finish = choice.finish_reason or self.finish
            self.logprobs += len(choice.logprobs.content or ()) if choice.logprobs else 0
            for call in delta.tool_calls or ():
                if call.id:
                    assert call.index == len(self.calls) and call.type == "function"
                    self.ids.append(call.id)
                    self.calls.append([call.function.name, ""])
                self.calls[call.index][1] += call.function.arguments

    def assert_all(self, thought: str = THOUGHT, calls: list[tuple[str, str]] = CALLS) -> None:
        assert self.reasoning == thought
        assert self.content == "Let me look."
        assert [tuple(call) for call in self.calls] == calls
        assert self.finish == "tool_calls"


async def stream_chat(cluster: Cluster, output: ChatOutput, group: str, **request: Any) -> None:
    async with openai.AsyncOpenAI(**client(cluster, group)) as ai:
        stream = await ai.chat.completions.create(stream=True, stream_options={"include_usage": True}, **request)
        async for chunk in stream:
            output.add_chunk(chunk)


async def test_failover_inside_reasoning_and_a_call(cluster: Cluster) -> None:
    """The sync client is in the middle of the thinking when the async one is in the middle of its first call.

    Both are there for five seconds, so that neither is over where the other one, or this test, is late.
    """
    calling = ChatOutput()
    thinking = ChatOutput()
    long_calls = [("look", json.dumps({"where": PLACE * 3}, ensure_ascii=False)), CALLS[1]]
    long_thought = THOUGHT * 3

    ai = openai.OpenAI(**client(cluster, "a"))  # here, not while the other one goes on: it takes its time

    def read() -> None:
        options: Any = {"include_usage": True}
        request = request_for(answer(long_thought, CALLS), stream_options=options)
        with ai:
            for chunk in ai.chat.completions.create(stream=True, logprobs=True, **request):
                thinking.add_chunk(chunk)

    rank = await cluster.rank("a", 1)
    first = asyncio.create_task(stream_chat(cluster, calling, "a", **request_for(answer(THOUGHT, long_calls))))
    await until(lambda: calling.calls, 20, "a call")
    second = asyncio.create_task(asyncio.to_thread(read))
    await until(lambda: thinking.reasoning and len(calling.calls[0][1]) > 30, 20, "a thought and a call")
    assert len(thinking.reasoning) < len(long_thought) and len(calling.calls[0][1]) < len(long_calls[0][1])
    rank.kill()
    await asyncio.gather(first, second)
    calling.assert_all(calls=long_calls)
    thinking.assert_all(thought=long_thought)
    assert len(set(calling.ids + thinking.ids)) == 4 and all(len(call_id) <= 40 for call_id in calling.ids)
    usage = calling.usage
    assert usage.infctl["recomputed_tokens"] > usage.prompt_tokens
    thought = usage.completion_tokens_details.reasoning_tokens
    assert 0 < thought < usage.completion_tokens < usage.prompt_tokens
    assert thinking.logprobs == thinking.usage.completion_tokens


async def has_requests(cluster: Cluster, launch: str) -> bool:
    launches: Any = await cluster.get(cluster.admin + "/v1/launches")
    return bool(launches.get(launch, {}).get("running"))


async def test_whole_answers_hold_the_same_as_streams(cluster: Cluster) -> None:
    async with openai.AsyncOpenAI(**client(cluster, "a")) as ai:
        rank = await cluster.rank("a", 0)
        endpoint = await cluster.endpoint("a")
        assert endpoint
        task = asyncio.create_task(ai.chat.completions.create(n=2, **request_for(ANSWER)))
        await until(lambda: has_requests(cluster, endpoint.launch), 20, "the request is on its worker")
        await asyncio.sleep(1.0)
        rank.kill()
        whole = await task
    assert whole.usage and whole.usage.completion_tokens_details and whole.id.startswith("chatcmpl-r")
    for choice in whole.choices:
        message = choice.message
        assert (choice.finish_reason, message.content) == ("tool_calls", "Let me look.")
        assert message.reasoning_content == THOUGHT  # type: ignore[attr-defined]
        assert [(c.function.name, c.function.arguments) for c in message.tool_calls or ()] == CALLS  # type: ignore[union-attr]
    assert len({call.id for choice in whole.choices for call in choice.message.tool_calls or ()}) == 4


async def test_a_forced_call_is_parsed_and_can_be_continued(cluster: Cluster) -> None:
    text = f'[{{"name": "wait", "parameters": {CALLS[1][1]}}}]'
    async with openai.AsyncOpenAI(**client(cluster)) as ai:
        for choice in ("required", {"type": "function", "function": {"name": "wait"}}):
            raw = await ai.chat.completions.with_raw_response.create(tool_choice=choice, **request_for(text))
            assert raw.headers["x-infctl-recovery"].startswith("continuable")
            (call,) = raw.parse().choices[0].message.tool_calls or ()
            assert (call.function.name, call.function.arguments) == CALLS[1]  # type: ignore[union-attr]
        output = ChatOutput()
        await stream_chat(cluster, output, "", **request_for(text, tool_choice="required", parallel_tool_calls=False))
    assert [tuple(call) for call in output.calls] == [CALLS[1]] and (output.content, output.finish) == (
        "",
        "tool_calls",
    )


async def test_without_parallel_calls_only_the_first_is_delivered(cluster: Cluster) -> None:
    output = ChatOutput()
    await stream_chat(cluster, output, "", **request_for(answer("So.", [CALLS[1]] * 2), parallel_tool_calls=False))
    output.assert_all("So.", CALLS[1:])


async def test_a_strict_tool_that_is_not_enforced_is_named(cluster: Cluster) -> None:
    strict = [{**WAIT, "function": {**WAIT["function"], "strict": True}}]
    async with openai.AsyncOpenAI(**client(cluster)) as ai:
        create = ai.chat.completions.with_raw_response.create
        raw = await create(**request_for("{}", tools=strict, response_format={"type": "json_object"}))
        assert raw.headers["x-infctl-ignored"] == "strict"
        assert "x-infctl-ignored" not in (await create(**request_for("Yes.", tools=strict))).headers


SHORT = "<think>So.</think>Yes."
CUT = format_call("look", '{"where": "here and there"}')


@pytest.mark.parametrize(
    ("text", "more", "expected"),
    [
        ("Nothing to call.", {}, ("", "Nothing to call.", [], "stop")),
        (SHORT, {"tools": openai.NOT_GIVEN}, ("So.", "Yes.", [], "stop")),
        (SHORT, {"extra_body": {"separate_reasoning": False}}, ("", SHORT, [], "stop")),
        (CUT, {"tool_choice": "none"}, ("", CUT, [], "stop")),
        (format_call("fly", "{}"), {}, ("", "", [], "stop")),
        ("One two three", {"stop": [" three"]}, ("", "One two", [], "stop")),
        (CUT, {"stop": ["and"]}, ("", "", [["look", '{"where": "here ']], "stop")),
        (CUT, {"max_tokens": 44}, ("", "", [["look", '{"where": "here']], "length")),
    ],
)
async def test_request_options_control_parsing(cluster: Cluster, text, more, expected) -> None:
    output = ChatOutput()
    await stream_chat(cluster, output, "", **request_for(text, **more))
    assert (output.reasoning, output.content, output.calls, output.finish) == expected


async def test_takeover_inside_a_call(cluster: Cluster) -> None:
    """The last case here: the gateway that began is killed."""
    output = ChatOutput()
    last = ""
    other, _ = await cluster.spawn_gateway("gw2", "gw2")

    async def read(answer: aiohttp.ClientResponse, enough: Callable[[], bool]) -> str:
        """The id of the request; stops after a whole frame."""
        nonlocal last
        assert answer.status == 200, await answer.text()
        async for raw in answer.content:
            line = raw.decode().strip()
            if line.startswith("data: {"):
                output.add_chunk(ChatCompletionChunk.model_validate_json(line[6:]))
            last = line[4:] if line.startswith("id: ") else last
            if not line and enough():
                break
        return answer.headers["x-infctl-request-id"]

    headers = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
    async with aiohttp.ClientSession(headers=headers, read_bufsize=2**20) as http:
        async with http.post(f"{cluster.url}/v1/chat/completions", json=request_for(ANSWER, stream=True)) as answer:
            stream = await read(answer, lambda: bool(output.calls) and len(output.calls[0][1]) > 30)
            cluster.processes["gateway"].kill()
        async with http.get(f"{other}/v1/streams/{stream}", headers={"last-event-id": last}) as answer:
            assert not output.finish
            await read(answer, lambda: False)
    output.assert_all()
    assert output.ids == [f"call_{stream}_0", f"call_{stream}_1"]
