"""Requests that exceed a context of 128k tokens, with their routes and error codes. Also used by a benchmark."""

import base64
import json
import random
from collections.abc import Callable
from typing import Any

CHAT = "/v1/chat/completions"
COMPLETION = "/v1/completions"
GENERATE = "/generate"
CONTEXT = "context_length_exceeded"
BODY = "body_too_large"
FIELD = "field_too_large"
TEXT = "the lease holds "
MB = 1_000_000


def user(content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


def tool(**function: Any) -> dict[str, Any]:
    return {"type": "function", "function": {"name": "f", **function}}


def _body(**fields: Any) -> bytes:
    return json.dumps({"model": "tiny", **fields}, separators=(",", ":"), ensure_ascii=False).encode()


def _chat(**fields: Any) -> bytes:
    return _body(**{"messages": [user("x")], **fields})


def _repeated(field: bytes, item: bytes, count: int) -> bytes:
    return b'{"model":"tiny","%b":[%b]}' % (field, b",".join([item] * count))


def _noise(size: int) -> str:
    return base64.b64encode(random.Random(0).randbytes(size * 3 // 4)).decode()


def _words(count: int) -> str:
    return " ".join(random.Random(0).choices([*TEXT.split(), "a", "worker", "and", "stream", "never"], k=count))


def _bias(count: int) -> dict[str, int]:
    return dict.fromkeys(map(str, range(count)), 1)


OVERSIZED: dict[str, tuple[str, Callable[[], bytes], str]] = {
    "message of 8 MB": (CHAT, lambda: _chat(messages=[user(TEXT * 500_000)]), CONTEXT),
    "180,000 random words": (CHAT, lambda: _chat(messages=[user(_words(180_000))]), CONTEXT),
    "message with an emoji": (CHAT, lambda: _chat(messages=[user("x"), user(TEXT * 500_000 + "😀")]), CONTEXT),
    "30,000 messages": (CHAT, lambda: _chat(messages=[user(TEXT * 10)] * 30_000), CONTEXT),
    "40,000 messages": (CHAT, lambda: _chat(messages=[user("")] * 40_000), FIELD),
    "50,000 parts": (CHAT, lambda: _chat(messages=[user([{"type": "text", "text": TEXT * 4}] * 50_000)]), CONTEXT),
    "reasoning": (CHAT, lambda: _chat(messages=[{**user("x"), "reasoning_content": TEXT * 500_000}]), CONTEXT),
    "tool description": (CHAT, lambda: _chat(tools=[tool(description=TEXT * 100_000)]), CONTEXT),
    "10,000 tools": (CHAT, lambda: _chat(tools=[tool()] * 10_000), FIELD),
    "template kwargs": (CHAT, lambda: _chat(chat_template_kwargs={"a": TEXT * 500_000}), FIELD),
    "schema": (CHAT, lambda: _chat(json_schema=json.dumps({"const": "x" * 4 * MB})), FIELD),
    "prompt of 4 MB": (COMPLETION, lambda: _body(prompt=TEXT * 250_000), CONTEXT),
    "prompt of noise": (COMPLETION, lambda: _body(prompt=_noise(8 * MB)), CONTEXT),
    "prompt of digits": (GENERATE, lambda: _body(text="1" * 8 * MB), CONTEXT),
    "prompt of 9 MB": (COMPLETION, lambda: _body(prompt="x" * 9 * MB), BODY),
    "last of a batch": (COMPLETION, lambda: _body(prompt=[TEXT * 1000] * 200 + [TEXT * 250_000]), CONTEXT),
    "1.4 million ids": (GENERATE, lambda: _repeated(b"input_ids", b"300", 1_400_000), CONTEXT),
    "batch of 1.4 million ids": (COMPLETION, lambda: _body(prompt=[[300] * 140_000] * 10), CONTEXT),
    "4 million ids": (COMPLETION, lambda: _repeated(b"prompt", b"1", 4 * MB), BODY),
    "250,000 prompts": (GENERATE, lambda: _repeated(b"text", b'"ab"', 250_000), "invalid_request"),
    "2 million arrays": (GENERATE, lambda: _repeated(b"unknown", b"[]", 2 * MB), BODY),
    "2 million strings": (CHAT, lambda: _repeated(b"messages", b'"a"', 2 * MB), BODY),
    "nesting": (GENERATE, lambda: b'{"text":"x","a":%b%b}' % (b"[" * 500, b"]" * 500), "malformed_json"),
    "200,000 fields": (GENERATE, lambda: _body(text="x", **_bias(200_000)), BODY),
    "60,000 fields": (GENERATE, lambda: _body(text="x", **_bias(60_000)), FIELD),
    "unknown field": (GENERATE, lambda: _body(text="x", unknown="x" * 8 * MB), FIELD),
    "unknown numbers": (GENERATE, lambda: _body(text="x", unknown=[0.5] * 290_000), FIELD),
    "model name": (COMPLETION, lambda: _body(prompt="x", model="x" * 8 * MB), FIELD),
    "regex": (COMPLETION, lambda: _body(prompt="x", regex="a" * MB), FIELD),
    "stop string": (COMPLETION, lambda: _body(prompt="x", stop="a" * MB), FIELD),
    "stop ids": (COMPLETION, lambda: _body(prompt="x", stop_token_ids=[300] * 290_000), FIELD),
    "logit_bias": (COMPLETION, lambda: _body(prompt="x", n=128, logit_bias=_bias(60_000)), FIELD),
    "image for 128 answers": (
        GENERATE,
        lambda: _body(text="x", image_data="A" * 4 * MB, sampling_params={"n": 128}),
        FIELD,
    ),
    "max_tokens": (COMPLETION, lambda: _body(prompt=[TEXT * 1000] * 200, max_tokens=10**6), CONTEXT),
    "cache_salt": (CHAT, lambda: _chat(cache_salt="x" * MB), FIELD),
}
