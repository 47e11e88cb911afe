"""The end of an answer that only SGLang's own parsers can read: a worker reads it, once all of it is there.

Where no worker does so in time, the text is content as the model wrote it: nothing that was said is lost.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from infctl.domain.answer_text import AnswerReader, Parsing
from infctl.domain.tool_calls import Delta
from infctl.domain.tool_formats import current_name
from infctl_daemon.gateway.ask import Reply, Unanswered

T = TypeVar("T")

PATIENCE = 5.0  # seconds for all questions about one answer
# SGLang 0.5.23 reads calls in its server's own loop, by expressions that take twice as long for each argument
# (pythonic), or for each opening without an end the whole rest of the text: a worker that is asked stands still
MOST_ARGUMENTS = 12
MOST_OPENINGS = 200
_ARGUMENT = re.compile(r"[a-zA-Z]\w*=")
Ask = Callable[[str, dict[str, Any]], Awaitable[Reply]]
"""POSTs a body to a path of some worker's API, as `ask` does for one model."""


class _Separated(msgspec.Struct):
    reasoning_text: str | None = None
    text: str | None = None


class _Call(msgspec.Struct):
    name: str | None = None
    parameters: str = ""


class _Parsed(msgspec.Struct):
    normal_text: str | None = None
    calls: list[_Call] = []


_separated = msgspec.json.Decoder(_Separated)
_parsed = msgspec.json.Decoder(_Parsed)


async def read_rest(reader: AnswerReader, parsing: Parsing, ask: Ask) -> Delta:
    """What the text held back by `reader` says."""
    out = Delta()
    deadline = asyncio.get_running_loop().time() + PATIENCE
    if text := reader.unsplit:
        body = {"text": text, "reasoning_parser": parsing.reasoning}
        told = await _asked(ask, "/separate_reasoning", body, _separated, deadline)
        out.add(reader.split(told.reasoning_text or "", told.text or "") if told else reader.split("", text))
    if text := reader.unread:
        question = {"text": text, "tool_call_parser": current_name(parsing.calls), "tools": parsing.tools}
        parsed = None
        if _readable(text, parsing.calls):
            parsed = await _asked(ask, "/parse_function_call", question, _parsed, deadline)
        calls = [(call.name, call.parameters) for call in parsed.calls if call.name] if parsed else []
        out.add(reader.read((parsed.normal_text or "") if parsed else text, calls))
    return out


def _readable(text: str, parser: str) -> bool:
    """Whether a worker survives the question."""
    if parser == "pythonic":
        return len(_ARGUMENT.findall(text)) <= MOST_ARGUMENTS
    return text.count("<tool_call>") <= MOST_OPENINGS


async def _asked(
    ask: Ask, path: str, body: dict[str, Any], decoder: msgspec.json.Decoder[T], deadline: float
) -> T | None:
    try:
        async with asyncio.timeout_at(deadline):
            return decoder.decode((await ask(path, body)).said)
    except (TimeoutError, Unanswered, msgspec.MsgspecError, ValueError):
        return None
