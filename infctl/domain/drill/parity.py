"""The chats of the parity drill, and the rules by which two answers to one of them agree.

Invariant: tokens that differ count as rounding only if the model was measured to rate both about equally. Equal tokens
must give equal answers, apart from call ids, outer whitespace, JSON formatting, a call that the token limit cut, and
what the engine plugin corrects.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from infctl.domain.drill.verdict import Check, skipped_check

NEAR_TIE = 0.5  # in log probability: two steps of bfloat16 for logits between 32 and 64
EXCERPT_CHARACTERS = 40  # on each side of a difference
ENGINE_CHECK = "comparison with the engine's own chat route"
_CODE_SPAN = re.compile(r"`[^`]+`")
_TAG = re.compile(r"<[^<>]+>")


@dataclass(frozen=True, slots=True)
class Chat:
    """A request of the drill. `body` has the fields that are its own."""

    name: str
    body: Mapping[str, Any]
    needs_reasoning: bool = False


@dataclass(frozen=True, slots=True)
class ToolCall:
    name: str
    arguments: str


@dataclass(frozen=True, slots=True)
class Answer:
    """A complete response. `migrated_at`: the tokens that had arrived when its stream moved to another worker."""

    prompt_ids: Sequence[int]
    output_ids: Sequence[int]
    finish_reason: str
    content: str = ""
    reasoning: str = ""
    calls: Sequence[ToolCall] = ()
    migrated_at: int | None = None


def _user(text: str) -> dict[str, str]:
    return {"role": "user", "content": text}


_WEATHER = {
    "name": "get_weather",
    "description": "Get the weather forecast for a city.",
    "parameters": {
        "type": "object",
        "properties": {"city": {"type": "string"}, "days": {"type": "integer"}},
        "required": ["city"],
    },
}
_WITH_TOOLS = {"tools": [{"type": "function", "function": _WEATHER}], "max_tokens": 512}
# Only for a strict tool does SGLang force a call with the same grammar as a gateway.
_FORCED = {"tools": [{"type": "function", "function": {**_WEATHER, "strict": True}}], "tool_choice": "required"}
_FORECAST = _user("What is the weather in Zürich for the next 2 days?")
_CALL_ID = "call00001"  # Mistral's templates require nine letters or digits
_CALL = {"id": _CALL_ID, "type": "function", "function": {"name": "get_weather", "arguments": '{"city": "Zürich"}'}}
_ROUND_TRIP = [
    _FORECAST,
    {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    {"role": "tool", "tool_call_id": _CALL_ID, "content": "Sunny, 21 °C"},
]
_CONVERSATION = [
    {"role": "system", "content": "Answer in one sentence."},
    _user("My name is Zoë, and I live in 東京."),
    {"role": "assistant", "content": "Hello, Zoë!"},
    _user("What is my name, and where do I live?"),
]
_THINKING = {"chat_template_kwargs": {"enable_thinking": True, "thinking": True}, "max_tokens": 512}

CHATS = (
    Chat("question", {"messages": [_user("What is the capital of France?")], "max_tokens": 48}),
    Chat("conversation", {"messages": _CONVERSATION, "max_tokens": 48}),
    Chat("reasoning", {"messages": [_user("What is 17 + 25?")], **_THINKING}, needs_reasoning=True),
    Chat("tool call", {"messages": [_FORECAST], **_WITH_TOOLS}),
    Chat("forced tool call", {"messages": [_FORECAST], **_WITH_TOOLS, **_FORCED}),
    Chat("tool result", {"messages": _ROUND_TRIP, **_WITH_TOOLS}),
)
MIGRATION = Chat("migration", {"messages": [_user("Explain in detail how to bake bread.")], "max_tokens": 256})


def reason_to_skip(chat: Chat, *, reasoning_parser: str, tool_call_parser: str) -> str:
    """Return why a group with these parsers cannot show what the chat is for, or ""."""
    if chat.needs_reasoning and not reasoning_parser:
        return "the group has no --reasoning-parser"
    if "tools" in chat.body and not tool_call_parser:
        return "the group has no --tool-call-parser"
    return ""


def divergence(expected: Answer, actual: Answer) -> int | None:
    """Return the position at which two answers to the same prompt chose different tokens, if there is one."""
    position = _common_length(expected.output_ids, actual.output_ids)
    has_ended = position in (len(expected.output_ids), len(actual.output_ids))
    if has_ended or expected.prompt_ids != actual.prompt_ids:
        return None
    return position


def compare(name: str, expected: Answer, actual: Answer, logprobs: Mapping[int, float], *, exact: bool) -> Check:
    """Judge `actual`. `logprobs` are those of the likeliest tokens at the divergence; `exact` allows no rounding."""
    if expected.prompt_ids != actual.prompt_ids:
        position = _common_length(expected.prompt_ids, actual.prompt_ids)
        lengths = f"{len(actual.prompt_ids)} tokens, expected {len(expected.prompt_ids)}"
        return Check(name, False, f"another prompt from token {position} on ({lengths})")
    if (diverges_at := divergence(expected, actual)) is not None:
        return _judge_divergence(name, expected, actual, diverges_at, logprobs, exact=exact)
    tokens = len(actual.output_ids)
    if tokens != len(expected.output_ids):
        return Check(name, False, f"it ends after {tokens} tokens, expected {len(expected.output_ids)}")
    if differences := _differences(expected, actual):
        if _leaves_call_open(expected, actual):  # without the text, that cannot be told from a lost end
            return skipped_check(name, "the gateway finds that the model ended inside a call")
        if not _differences(_corrected(expected, actual), actual):
            return Check(name, True, f"corrected: SGLang misreads the same {tokens} tokens", differences)
        return Check(name, False, f"the same {tokens} tokens are parsed differently", differences)
    parts = {"reasoning": actual.reasoning.strip(), "text": actual.content.strip(), "tool calls": actual.calls}
    present = ", ".join(part for part, value in parts.items() if value) or "no text"
    return Check(name, True, f"equal, {tokens} tokens ({present})")


def _judge_divergence(
    name: str, expected: Answer, actual: Answer, position: int, logprobs: Mapping[int, float], *, exact: bool
) -> Check:
    expected_id = expected.output_ids[position]
    actual_id = actual.output_ids[position]
    detail = (f"token id {actual_id}, expected {expected_id}", *_differences(expected, actual))
    if exact:
        return Check(name, False, f"token {position} differs on a deterministic group", detail)
    # A token that is not among the likeliest is at most as likely as the last of them.
    lowest = min(logprobs.values(), default=0.0)
    margin = abs(logprobs.get(expected_id, lowest) - logprobs.get(actual_id, lowest))
    if margin > NEAR_TIE:
        return Check(name, False, f"token {position} differs by a wide margin ({margin:.2f} or more)", detail)
    if expected_id not in logprobs or actual_id not in logprobs:
        return Check(name, False, f"token {position} differs, and no near tie could be measured", detail)
    rounding = f"rounding: equal until a near tie at token {position} (margin {margin:.2f})"
    if actual.migrated_at is not None and position < actual.migrated_at:
        return skipped_check(name, f"{rounding}, before the stream moved; run the drill again")
    return Check(name, True, f"{rounding}; parsing was not compared")


def _ends_in_open_call(answer: Answer) -> bool:
    return bool(answer.calls) and _canonical_json(answer.calls[-1].arguments) is None


def _leaves_call_open(expected: Answer, actual: Answer) -> bool:
    """Tell whether the answers differ only in a last call, which the model has ended halfway."""
    if actual.finish_reason != "stop" or not _ends_in_open_call(actual):
        return False
    cut = replace(actual, finish_reason="length")
    return not _differences(_corrected(replace(expected, finish_reason="length"), cut), cut)


def _corrected(expected: Answer, actual: Answer) -> Answer:
    """Return SGLang's answer with those corrections of the plugin for which the two answers hold the evidence."""
    quoted = "".join(_CODE_SPAN.findall(actual.content))
    has_quoted_call = bool(_TAG.search(quoted)) and str(_WEATHER["name"]) in quoted
    names = {_WEATHER["name"], *(call.name for call in actual.calls)}
    calls = [call for call in expected.calls if call.name in names]
    if has_quoted_call:
        calls = calls[: len(actual.calls)]
    for position, (call, actual_call) in enumerate(zip(calls, actual.calls, strict=False)):
        if _has_converted_city(call, actual_call):
            calls[position] = actual_call
    known = set(map(_normalize, calls))
    lost_calls = [call for call in actual.calls[len(calls) :] if _canonical_json(call.arguments)]
    calls += [call for call in lost_calls if _normalize(call) not in known]

    content = expected.content.strip()
    actual_content = actual.content.strip()
    has_lost_text = actual_content.startswith(content) and not _TAG.search(
        _CODE_SPAN.sub("", actual_content)[len(_CODE_SPAN.sub("", content)) :]
    )
    has_markup_of_cut_call = (
        (actual.finish_reason == "length" or _ends_in_open_call(actual))
        and content.startswith(actual_content)
        and content[len(actual_content) :].lstrip().startswith("<")
    )
    if has_quoted_call or has_lost_text or has_markup_of_cut_call:
        content = actual_content
    finish_reason = expected.finish_reason
    if finish_reason != "length" and bool(calls) != bool(expected.calls):
        finish_reason = "tool_calls" if calls else "stop"
    return replace(expected, content=content, calls=calls, finish_reason=finish_reason)


def _has_converted_city(call: ToolCall, actual: ToolCall) -> bool:
    """Tell whether SGLang has only taken the string parameter `city` for a literal."""
    try:
        arguments = json.loads(actual.arguments)
        word = arguments["city"].strip().lower()
        literal = None if word in ("none", "nil", "null") else json.loads(arguments["city"])
    except ValueError, TypeError, KeyError, AttributeError:
        return False
    return _normalize(call) == _normalize(replace(actual, arguments=json.dumps(arguments | {"city": literal})))


def _differences(expected: Answer, actual: Answer) -> tuple[str, ...]:
    """Describe each part of the message that differs."""
    expected_calls = [_normalize(call) for call in expected.calls]
    actual_calls = [_normalize(call) for call in actual.calls]
    if actual.finish_reason == "length" and _ends_in_open_call(actual):
        # The gateway streams a cut call as far as it got. SGLang may close it, hold some back or leave it out.
        actual_calls.pop()
        if len(expected_calls) == len(actual.calls):
            expected_calls.pop()
    elif actual.finish_reason == "length" and len(expected.calls) == len(actual.calls) + 1:
        expected_calls.pop()  # a whole answer leaves the cut call out
    parts = (
        ("reasoning", expected.reasoning.strip(), actual.reasoning.strip()),
        ("content", expected.content.strip(), actual.content.strip()),
        ("tool calls", ", ".join(expected_calls), ", ".join(actual_calls)),
        ("finish reason", expected.finish_reason, actual.finish_reason),
    )
    lines = []
    for part, expected_text, actual_text in parts:
        if expected_text != actual_text:
            position = _common_length(expected_text, actual_text)
            excerpt = slice(max(0, position - EXCERPT_CHARACTERS), position + EXCERPT_CHARACTERS)
            lines.append(f"{part}: {actual_text[excerpt]!r}, expected {expected_text[excerpt]!r}")
    return tuple(lines)


def _normalize(call: ToolCall) -> str:
    return f"{call.name}({_canonical_json(call.arguments) or call.arguments.strip()})"


def _canonical_json(text: str) -> str | None:
    try:
        return json.dumps(json.loads(text), sort_keys=True, ensure_ascii=False)
    except ValueError:
        return None


def _common_length(first: Sequence[object], second: Sequence[object]) -> int:
    shorter = min(len(first), len(second))
    return next((position for position in range(shorter) if first[position] != second[position]), shorter)
