"""Has a worker parse finished output whose format only SGLang's own parsers understand.

If no worker responds in time, the raw text is returned as content, so no output is lost.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.tool_calls import Delta
from infctl.domain.parsing.tool_formats import remote_name
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerResponse

T = TypeVar("T")

TIMEOUT = 5.0  # seconds for all calls about one choice
# SGLang 0.5.23 parses tool calls on its HTTP event loop, with regular expressions that are exponential in the number of
# arguments (pythonic) or rescan the text for each unclosed tag. Input beyond these limits would stall the worker.
MAX_ARGUMENTS = 12
MAX_OPENINGS = 200
_ARGUMENT = re.compile(r"[a-zA-Z]\w*=")
WorkerCall = Callable[[str, dict[str, Any]], Awaitable[WorkerResponse]]
"""POSTs a body to a path on any worker of the request's model."""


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


async def parse_remotely(reader: OutputParser, parsing: ParserOptions, call_worker: WorkerCall) -> Delta:
    """Parse the text that `reader` has buffered."""
    out = Delta()
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    if text := reader.unsplit:
        body = {"text": text, "reasoning_parser": parsing.reasoning}
        parts = await _call(call_worker, "/separate_reasoning", body, _separated, deadline)
        out.add(reader.split(parts.reasoning_text or "", parts.text or "") if parts else reader.split("", text))
    if text := reader.unread:
        request = {"text": text, "tool_call_parser": remote_name(parsing.calls), "tools": parsing.tools}
        parsed = None
        if _safe_to_parse(text, parsing.calls):
            parsed = await _call(call_worker, "/parse_function_call", request, _parsed, deadline)
        calls = [(call.name, call.parameters) for call in parsed.calls if call.name] if parsed else []
        out.add(reader.read((parsed.normal_text or "") if parsed else text, calls))
    return out


def _safe_to_parse(text: str, parser: str) -> bool:
    """Return whether a worker can parse `text` without stalling."""
    if parser == "pythonic":
        return len(_ARGUMENT.findall(text)) <= MAX_ARGUMENTS
    return text.count("<tool_call>") <= MAX_OPENINGS


async def _call(
    call_worker: WorkerCall, path: str, body: dict[str, Any], decoder: msgspec.json.Decoder[T], deadline: float
) -> T | None:
    try:
        async with asyncio.timeout_at(deadline):
            return decoder.decode((await call_worker(path, body)).body)
    except (TimeoutError, NoWorkerResponse, msgspec.MsgspecError, ValueError):
        return None
