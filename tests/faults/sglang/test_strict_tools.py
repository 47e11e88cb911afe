"""A strict tool's call follows its schema in each chat API, although the real model wants to write other arguments."""

import asyncio
import json

import httpx
import pytest

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

# The model knows no tools, but repeats what it has answered before.
QUESTION = {"role": "user", "content": "Look."}
CALL = '<tool_call>\n{"name": "look", "arguments": {"where": "kitchen"}}\n</tool_call>'
MESSAGES = [QUESTION, {"role": "assistant", "content": CALL}] * 3 + [QUESTION]
SCHEMA = {
    "type": "object",
    "properties": {"floor": {"enum": ["top"]}},
    "required": ["floor"],
    "additionalProperties": False,
}


async def test_only_a_strict_call_follows_the_schema(smollm):
    async def post(route, **body):
        answer = await http.post(f"{smollm.url}/v1/{route}", json={"model": smollm.model, "temperature": 0, **body})
        assert answer.status_code == 200 and "x-infctl-ignored" not in answer.headers, answer.text
        return answer.json()

    async def chat(strict):
        tools = [{"type": "function", "function": {"name": "look", "parameters": SCHEMA, "strict": strict}}]
        (choice,) = (await post("chat/completions", messages=MESSAGES, tools=tools, max_tokens=48))["choices"]
        return [json.loads(call["function"]["arguments"]) for call in choice["message"]["tool_calls"]]

    async def responses():
        tools = [{"type": "function", "name": "look", "parameters": SCHEMA, "strict": True}]
        response = await post("responses", input=MESSAGES, tools=tools, max_output_tokens=48)
        return [json.loads(item["arguments"]) for item in response["output"]]

    async def messages():
        tools = [{"name": "look", "input_schema": SCHEMA, "strict": True}]
        message = await post("messages", messages=MESSAGES, tools=tools, max_tokens=48)
        return [block["input"] for block in message["content"]]

    async with httpx.AsyncClient(timeout=300, trust_env=False) as http:
        free, *strict = await asyncio.gather(chat(strict=False), chat(strict=True), responses(), messages())
    assert free == [{"where": "kitchen"}] and strict == [[{"floor": "top"}]] * 3
