"""`/v1/responses` at the gateway and at plain SGLang: the same bodies give the same prompt and the same output."""

import httpx
import pytest

from tests.conformance.bodies import END
from tests.conformance.engines import NAME, real_engine
from tests.conformance.gateway_process import gateway

pytestmark = pytest.mark.sglang

USER = {"role": "user", "content": "The worker waits"}
LOOK = {"type": "function", "name": "look", "description": "Look around", "parameters": {"type": "object"}}
OUTPUT_TEXT = {"type": "output_text", "text": "Wait.", "annotations": []}
TURN = [
    {"type": "reasoning", "id": "rs_1", "summary": [{"type": "summary_text", "text": "So."}]},
    {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed", "content": [OUTPUT_TEXT]},
    {"type": "function_call", "call_id": "c1", "name": "look", "arguments": "{}"},
    {"type": "function_call_output", "call_id": "c1", "output": [{"type": "input_text", "text": "Nothing."}]},
]
BODIES = [
    {},
    {"store": False, "metadata": {"a": 1}, "user": "u", "service_tier": "flex", "truncation": "auto"},
    {"instructions": "Be brief.", "input": [{"role": "system", "content": "Be kind."}, USER]},
    {"input": [USER, {"role": "developer", "content": [{"type": "input_text", "text": "Be kind."}]}, USER]},
    {"input": [{"role": "user", "content": [{"type": "input_text", "text": text} for text in ("One", "two")]}]},
    {"input": [USER, *TURN], "tools": [LOOK], "parallel_tool_calls": False},
    {"tools": [LOOK], "tool_choice": "none"},
    {"tool_choice": "required"},
    {"reasoning": {"effort": "none", "summary": "auto"}, "include": ["reasoning.encrypted_content"]},
    {"include": ["message.output_text.logprobs"], "top_logprobs": 2},
    {"text": {"format": {"type": "text"}, "verbosity": "low"}, "max_output_tokens": 3.0},
    {"stop": ["e"], "top_k": 1, "top_p": 0.5, "frequency_penalty": 0.5, "repetition_penalty": 1.1, "cache_salt": "s"},
    {"input": "worker " * 20_000},
    {"input": [{"type": "unheard_of"}]},
]


def outcome(answer):
    if answer.is_error:
        return answer.status_code
    response = answer.json()
    parts = [part for item in response["output"] for part in item.get("content", ())]
    tokens = [entry["token"] for part in parts for entry in part.get("logprobs") or ()]
    usage = response["usage"]
    text = "".join(part["text"] for part in parts)
    return response["status"], text, len(tokens), usage["input_tokens"], usage["output_tokens"]


@real_engine
async def test_the_gateway_responds_as_sglang_does(engine, tmp_path):
    if engine.old:
        pytest.skip("the bodies are those of SGLang 1.0.1")
    problems = []
    async with (
        gateway(engine, tmp_path, eos_ids=[END]) as url,
        engine.client() as direct,
        httpx.AsyncClient(base_url=url, timeout=60) as through,
    ):
        for fields in BODIES:
            body = {"model": NAME, "input": [USER], "max_output_tokens": 4, "temperature": 0, **fields}
            answers = [await http.post("/v1/responses", json=body) for http in (direct, through)]
            expected, actual = map(outcome, answers)
            if actual != expected or (answers[0].is_success and answers[0].json().keys() - answers[1].json().keys()):
                problems.append(f"{fields!s:.200}: {actual} != {expected}: {[answer.text[:300] for answer in answers]}")
    assert not problems, "\n".join(problems)
