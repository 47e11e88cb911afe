"""A gateway returns what the engine behind it would return: token ids, text, usage and log probabilities."""

import asyncio
import json
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import openai
import pytest

from tests.conformance.engines import (
    API_KEY,
    CONTEXT,
    NAME,
    Engine,
    fresh,
)
from tests.conformance.gateway_process import gateway

MESSAGES: list[Any] = [
    {"role": "system", "content": "Say what happens next."},
    {"role": "user", "content": "The worker waits \N{GRINNING FACE} 漢字"},
]
TOOLS: list[Any] = [
    {
        "type": "function",
        "function": {"name": "look", "description": "Look around", "parameters": {"type": "object", "properties": {}}},
    }
]


def client(url: str) -> openai.AsyncOpenAI:
    return openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=API_KEY, max_retries=0, timeout=60)


async def native(engine: Engine, ids: list[int], new: int, **more: Any) -> dict[str, Any]:
    await fresh(engine)
    request = {
        "input_ids": ids,
        "sampling_params": {"temperature": 0, "max_new_tokens": new, "ignore_eos": True},
        **more,
    }
    async with engine.client() as direct:
        answer = await direct.post("/generate", json=request)
    assert answer.status_code == 200, answer.text
    return dict(answer.json())


@pytest.mark.parametrize("extra", [{}, {"tools": TOOLS}], ids=["plain", "tools"])
async def test_a_chat_is_rendered_and_answered_as_by_the_engine(engine: Engine, tmp_path: Path, extra: dict[str, Any]):
    async with engine.client() as direct:
        ids = (await direct.post("/tokenize", json={"messages": MESSAGES, **extra})).json()["tokens"]
    greedy = {"temperature": 0, "max_new_tokens": 24, "ignore_eos": True}
    expected = await native(engine, ids, 24, sampling_params=greedy | {"skip_special_tokens": "tools" not in extra})
    async with gateway(engine, tmp_path) as url, client(url) as ai:
        await fresh(engine)
        request = {"model": NAME, "messages": MESSAGES, "temperature": 0, "max_tokens": 24, **extra}
        whole = await ai.chat.completions.create(**request, extra_body={"return_token_ids": True, "ignore_eos": True})
        assert whole.choices[0].token_ids == expected["output_ids"]  # type: ignore[attr-defined]
        assert whole.choices[0].message.content == expected["text"]
        assert whole.usage and whole.usage.prompt_tokens == len(ids)
        await fresh(engine)
        streamed = ""
        async for chunk in await ai.chat.completions.create(**request, stream=True, extra_body={"ignore_eos": True}):
            streamed += "".join(c.delta.content or "" for c in chunk.choices)
        assert streamed == expected["text"]
    if engine.kind == "sglang":
        await fresh(engine)
        async with client(engine.url) as ai:
            own = await ai.chat.completions.create(**request, extra_body={"ignore_eos": True})
        assert own.choices[0].message.content == expected["text"]
        assert own.usage and own.usage.prompt_tokens == len(ids)


async def test_engine_parses_unknown_call_format(engine: Engine, tmp_path: Path):
    """The real engine's small model calls nothing: what it says comes whole, after the engine has looked at it."""
    call_text = "<tool_call>\n<function=look>\n<parameter=a>\nb\n</parameter>\n</function>\n</tool_call>"
    messages: list[Any] = [{"role": "user", "content": f"Say exactly: So.\n{call_text}"}]
    request: dict[str, Any] = {"model": NAME, "messages": messages, "temperature": 0, "max_tokens": 200, "tools": TOOLS}
    parsers = {"tool_call_parser": "qwen3_coder", "reasoning_parser": "minimax-append-think"}
    async with gateway(engine, tmp_path, **parsers) as url, client(url) as ai:
        (choice,) = (await ai.chat.completions.create(**request)).choices
    assert choice.message.content and choice.message.content.startswith("<think>")
    if engine.kind == "sim":
        assert choice.message.content == "<think>So." and choice.finish_reason == "tool_calls"
        (call,) = choice.message.tool_calls or ()
        assert (call.function.name, call.function.arguments) == ("look", '{"a": "b"}')  # type: ignore[union-attr]


async def test_a_forced_call_is_a_grammar_that_the_engine_enforces(engine: Engine, tmp_path: Path):
    """The real engine's small model would never say this of its own accord; the simulated one is told to."""
    parameters = {
        "type": "object",
        "properties": {"a": {"enum": ["b"]}},
        "required": ["a"],
        "additionalProperties": False,
    }
    tool: Any = {"type": "function", "function": {"name": "look", "parameters": parameters}}
    messages: list[Any] = [{"role": "user", "content": 'Say exactly: [{"name": "look", "parameters": {"a": "b"}}]'}]
    request: dict[str, Any] = {
        "model": NAME,
        "messages": messages,
        "temperature": 0,
        "max_tokens": 400,
        "tools": [tool],
    }
    async with gateway(engine, tmp_path) as url, client(url) as ai:
        answer = await ai.chat.completions.create(tool_choice="required", parallel_tool_calls=False, **request)
    (choice,) = answer.choices
    assert choice.finish_reason == "tool_calls", choice.message.content
    (call,) = choice.message.tool_calls or ()
    assert call.function.name == "look" and json.loads(call.function.arguments) == {"a": "b"}  # type: ignore[union-attr]


async def test_log_probabilities_are_the_engines(engine: Engine, tmp_path: Path):
    async with engine.client() as direct:
        ids = (await direct.post("/tokenize", json={"prompt": "the worker sends"})).json()["tokens"]
    logprob_fields = {"return_logprob": True, "top_logprobs_num": 2, "logprob_start_len": 0}
    expected = (await native(engine, ids, 8, **logprob_fields))["meta_info"]
    async with gateway(engine, tmp_path) as url, client(url) as ai:
        await fresh(engine)
        request = {"model": NAME, "prompt": ids, "temperature": 0, "max_tokens": 8, "echo": True, "logprobs": 2}
        whole = await ai.completions.create(**request, extra_body={"ignore_eos": True})  # type: ignore[call-overload]
    logprobs = whole.choices[0].logprobs
    assert logprobs and len(logprobs.tokens) == len(ids) + 8
    values = [e[0] for e in expected["input_token_logprobs"] + expected["output_token_logprobs"]]
    assert logprobs.token_logprobs[0] is None
    assert logprobs.token_logprobs[1:] == pytest.approx(values[1:], abs=0.05)


async def test_several_answers_and_a_whole_batch_at_once(engine: Engine, tmp_path: Path):
    prompts = ["the worker sends", "one two three"]
    async with gateway(engine, tmp_path) as url, client(url) as ai:
        await fresh(engine)
        request = {"model": NAME, "prompt": prompts, "n": 2, "temperature": 0, "max_tokens": 6}
        whole = await ai.completions.create(**request, extra_body={"ignore_eos": True, "return_token_ids": True})
    assert [c.index for c in whole.choices] == [0, 1, 2, 3] and whole.usage
    assert all(len(c.token_ids) == 6 for c in whole.choices)
    assert whole.usage.completion_tokens == 24


async def test_a_chat_that_the_template_refuses_is_the_clients_error(engine: Engine, tmp_path: Path):
    """The engine's own check: a tool whose parameters are no schema."""
    tool = {"type": "function", "function": {"name": "look", "parameters": {"type": "nonsense"}}}
    chat = {"messages": [{"role": "user", "content": "x"}], "tools": [tool]}
    async with engine.client() as direct:
        own = await direct.post("/tokenize", json=chat)
    async with gateway(engine, tmp_path) as url, httpx.AsyncClient() as http:
        request = {"model": NAME, **chat, "max_tokens": 2}
        answer = await http.post(f"{url}/v1/chat/completions", json=request, timeout=30)
    if own.status_code == 200:
        assert answer.status_code == 200
    else:
        error = answer.json()["error"]
        assert (answer.status_code, error["type"], error["code"]) == (400, "invalid_request", "template_refused")


async def test_responses_on_pooled_connections_are_the_engines_own(engine: Engine, tmp_path: Path):
    prompts = [list(range(300, 305 + number)) for number in range(6)]
    expected = [(await native(engine, ids, len(ids)))["output_ids"] for ids in prompts]
    async with gateway(engine, tmp_path) as url, aiohttp.ClientSession() as http:
        for ids, answer in zip(prompts, expected, strict=True):
            await fresh(engine)
            sampling = {"temperature": 0, "max_new_tokens": len(ids), "ignore_eos": True}
            async with http.post(f"{url}/generate", json={"input_ids": ids, "sampling_params": sampling}) as response:
                assert (await response.json())["output_ids"] == answer
            await asyncio.sleep(0.4)  # two seconds after an answer the engine aborts its id: others run by then
    assert "worker.suspected" not in (tmp_path / "gateway.log").read_text()


async def test_the_tokenizer_and_info_routes_answer_as_the_engine_does(engine, tmp_path):
    text = MESSAGES[1]["content"]
    requests = {
        "/tokenize": [{"prompt": text}, {"prompt": ["A", "", text]}, {"prompt": ""}, {"prompt": "lease " * 9000},
                      {"prompt": text, "add_special_tokens": False}, {"messages": MESSAGES, "tools": TOOLS},
                      {"messages": MESSAGES, "add_generation_prompt": False}],
        "/detokenize": [{"tokens": [1, 70, 71]}, {"tokens": [[70], []]}, {"tokens": []},
                        {"tokens": [1, 70], "skip_special_tokens": False}],
    }  # fmt: skip
    async with (
        gateway(engine, tmp_path) as url,
        httpx.AsyncClient(base_url=url, timeout=60) as through,
        engine.client() as direct,
    ):
        for path, body in ((path, body) for path, bodies in requests.items() for body in bodies):
            expected = (await direct.post(path, json=body)).json()
            expected |= {"max_model_len": CONTEXT} if path == "/tokenize" else {}
            for prefix in ("", "/v1"):
                assert (await through.post(prefix + path, json=body)).json() == expected, body
        for name in ("model_info", "server_info"):
            whole = (await direct.get(f"/{name}")).json()
            public = await through.get(f"/get_{name}")
            by_name = await through.get(f"/{name}?model={NAME}")
            assert public.json().keys() == by_name.json().keys() == whole.keys() and API_KEY not in public.text
            for field in ("model_path", "tokenizer_path", "served_model_name", "weight_version"):
                assert public.json()[field] == whole[field]
        assert [public.json()[field] for field in ("tp_size", "host", "port")] == [1, None, None]
        assert public.json()["internal_states"][0].keys() == whole["internal_states"][0].keys()
        assert (await through.get("/health_generate")).status_code == 200
