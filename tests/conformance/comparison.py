"""Compares the gateway's response with plain SGLang's, field by field."""

import re

import pytest

from tests.conformance.bodies import GENERATE
from tests.support.clients.frames import parse_frames

VOLATILE = {"created", "e2e_latency"}
NOT_COMPARED = {"text_offset", "response_sent_to_client_ts"}  # SGLang's offsets are all -1
CONTEXT_ERROR = "maximum context length is"


def missing(actual, expected, skip, path=""):
    """Yield each place where `actual` lacks or contradicts `expected`. It may have more."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected.keys() - skip:
            generated = key == "id" and re.fullmatch("[0-9a-f]{32}", str(expected[key]))
            if key not in actual:
                yield f"{path}.{key} is missing"
            elif key not in VOLATILE and not generated:
                yield from missing(actual[key], expected[key], skip, f"{path}.{key}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(actual) == len(expected):
        for number, pair in enumerate(zip(actual, expected, strict=True)):
            yield from missing(*pair, skip, f"{path}[{number}]")
    elif expected is None and path.endswith(("prompt_tokens_details", "completion_tokens_details")):
        return  # the gateway always has both, and SGLang 0.5 leaves the second empty
    elif actual != (pytest.approx(expected, abs=0.01) if isinstance(expected, float) else expected):
        yield f"{path} is {actual!r:.200}, not {expected!r:.200}"


def merged(whole, chunk):
    """Add a chunk to what a client has so far: texts and lists grow, and other values are replaced."""
    for key, value in chunk.items():
        if key == "choices":
            for choice in value:
                merged(whole.setdefault(f"choice {choice['index']}", {}), choice)
        elif isinstance(value, dict):
            whole[key] = merged(whole.get(key) or {}, value)
        elif whole.get(key) and value is not None and (key in ("text", "content") or isinstance(value, list)):
            whole[key] += value
        elif value is not None or key not in whole:
            whole[key] = value
    return whole


def outcome(route, response):
    """Return a response's content, however it was cut into frames, or only how it failed."""
    is_stream = "event-stream" in response.headers["content-type"]
    frames = parse_frames(response.text) if is_stream else [response.json()]
    if response.status_code != 200 or "error" in frames[-1]:
        return {"status": max(400, response.status_code), "context error": CONTEXT_ERROR in response.text}
    if route == GENERATE or "event-stream" not in response.headers["content-type"]:
        return frames[-1] if isinstance(frames[-1], dict) else {"outputs": frames[-1]}
    whole = {}
    for frame in frames:
        merged(whole, frame)
    return {key: value for key, value in whole.items() if value is not None}
