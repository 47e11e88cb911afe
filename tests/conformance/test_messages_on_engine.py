"""A gateway's `/v1/messages` renders and answers a request as SGLang's own route does."""

import httpx
import pytest

from tests.conformance.engines import NAME, fresh
from tests.conformance.gateway_process import gateway


def text(content):
    return {"type": "text", "text": content, "cache_control": {"type": "ephemeral"}}


USER = {"role": "user", "content": "The worker waits"}
TOOLS = [{"name": "look", "description": "Look around", "input_schema": {"properties": {"up": {"type": "integer"}}}}]
CALL = {"type": "tool_use", "id": "t1", "name": "look", "input": {"up": 1}}
SEARCH_RESULT = {"type": "search_result", "title": "Leases", "source": "notes", "content": [text("The lease holds.")]}
NULLS = ("system", "tools", "tool_choice", "thinking", "stop_sequences", "stream", "top_k", "metadata", "output_config")
BODIES = {
    "plain": {},
    "nulls": dict.fromkeys(NULLS),
    "lax numbers": {"max_tokens": 2.0, "top_k": "1"},
    "system": {"system": [text("Say what happens."), text("Be brief.")], "metadata": {"user_id": "u"}, "betas": ["x"]},
    "blocks": {"messages": [{"role": "user", "content": [text("The worker"), SEARCH_RESULT]}]},
    "options": {"thinking": {"type": "disabled"}, "top_k": 1, "top_p": 0.5, "cache_salt": "s"},
    "effort": {"output_config": {"effort": "high"}},
    "server tool": {"tools": [*TOOLS, {"type": "web_search_20250305", "name": "web_search"}]},
    "no tool": {"tools": TOOLS, "tool_choice": {"type": "none"}},
    "history": {
        "tools": TOOLS,
        "messages": [
            USER,
            {"role": "assistant", "content": [text("I look."), CALL]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t1", "content": "Rain"}, text("So?")]},
        ],
    },
}


async def answers(http, body):
    """Return the statuses, the counted and the billed prompt tokens, and how the output ended."""
    counted = await http.post("/v1/messages/count_tokens", json=body)
    response = await http.post("/v1/messages", json=body)
    assert (counted.status_code, response.status_code) == (200, 200), response.text
    message = response.json()
    usage = message["usage"]
    prompt = usage["input_tokens"] + usage.get("cache_read_input_tokens", 0)
    output = None if body.get("tools") else message["content"]  # with tools, SGLang also shows special tokens
    return counted.json(), prompt, usage["output_tokens"], message["stop_reason"], output


async def test_messages_are_rendered_and_answered_as_by_the_engine(engine, tmp_path):
    if engine.kind == "sim":
        pytest.skip("only SGLang has a route to compare with")
    actual = {}
    expected = {}
    async with (
        gateway(engine, tmp_path) as url,
        httpx.AsyncClient(base_url=url, timeout=60, trust_env=False) as through,
        engine.client() as direct,
    ):
        for name, fields in BODIES.items():
            for http, results in ((through, actual), (direct, expected)):
                await fresh(engine)
                body = {"model": NAME, "max_tokens": 6, "temperature": 0, "messages": [USER], **fields}
                results[name] = await answers(http, body)
    assert actual == expected
