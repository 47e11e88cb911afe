"""Reduces a response of any API to what must not depend on faults, or on how its tokens were split into events."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

_TEXT_FIELDS = {
    "text",
    "content",
    "reasoning_content",
    "thinking",
    "delta",
    "name",
    "arguments",
    "partial_json",
    "path",
}
_LIST_FIELDS = {"token_ids", "output_ids", "tokens", "token_logprobs", "embedding", "score"}
_FINAL_FIELDS = {
    "finish_reason",
    "stop_reason",
    "status",
    "prompt_tokens",
    "completion_tokens",
    "output_tokens",
    "object",
}
_ROUNDING = 0.01


@dataclass
class Answer:
    """By JSON path: the characters or numbers of all events in order, and the last value of other fields."""

    output: dict[str, list[Any]] = field(default_factory=dict)
    final: dict[str, Any] = field(default_factory=dict)


def walk(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path and value of each JSON leaf. Objects are told apart by their `index`, not by their position."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from walk(child, f"{path}{value.get('index', '')}.{key}")
    elif isinstance(value, list):
        for child in value:
            yield from walk(child, path)
    elif value not in (None, ""):
        yield path, value


def read_answer(bodies: Sequence[Any]) -> Answer:
    answer = Answer()
    if bodies and "meta_info" in bodies[-1]:  # each frame of /generate repeats the output
        bodies = bodies[-1:]
    for body in bodies:
        event_type = body.get("type", "") if isinstance(body, dict) else ""
        for path, value in walk(body, event_type):
            name = path.rpartition(".")[2]
            if name in _TEXT_FIELDS:
                answer.output.setdefault(path, []).extend(value)
            elif name in _LIST_FIELDS:
                answer.output.setdefault(path, []).append(value)
            elif name in _FINAL_FIELDS or path == ".input_tokens":  # in `usage`, that count depends on the cache
                answer.final[path] = value
    return answer


def select_event(answer: Answer, event_type: str) -> Answer:
    """Return the part of a streamed answer that events of one type carried."""
    prefix = f"{event_type}."
    output = {path: values for path, values in answer.output.items() if path.startswith(prefix)}
    final = {path: value for path, value in answer.final.items() if path.startswith(prefix)}
    return Answer(output, final)


def find_difference(answer: Answer, reference: Answer, *, is_complete: bool) -> str:
    """Describe the first difference, or return "". An incomplete answer must be a prefix of the reference."""
    for path in sorted(answer.output.keys() | reference.output.keys()):
        actual = answer.output.get(path, [])
        expected = reference.output.get(path, [])
        for position, (left, right) in enumerate(zip(actual, expected, strict=False)):
            if left != right and not (isinstance(left, float) and math.isclose(left, right, abs_tol=_ROUNDING)):
                return f"{path} at {position} is {actual[position:][:8]}, not {expected[position:][:8]}"
        if len(actual) > len(expected) or (is_complete and len(actual) < len(expected)):
            return f"{path} has length {len(actual)}, not {len(expected)}"
    if is_complete and answer.final != reference.final:
        return f"it ends with {answer.final}, not {reference.final}"
    return ""
