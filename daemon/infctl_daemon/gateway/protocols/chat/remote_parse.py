"""Has a worker parse the finished output that neither the engine plugin nor the gateway could stream.

SGLang's routes for that know neither the prompt nor how the output ended. Output that cannot be parsed is an error.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.reasoning import reasoning_format
from infctl.domain.parsing.tool_choice import read_forced_calls
from infctl.domain.parsing.tool_formats import format_of, has_unfinished_call, remote_name
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerResponse
from infctl_engine.tool_values import restore_calls

PARSER_RAISED = 500  # the status of a worker's answer; any other worker would give the same
# For each of at most two calls; a parse takes milliseconds, and the client's stream pauses meanwhile.
PARSE_TIMEOUT = 5.0
# SGLang 0.5.23 parses tool calls on its HTTP event loop, with regular expressions that are exponential in the number of
# arguments (pythonic) or rescan the text for each unclosed tag. Input beyond these limits would stall the worker.
MAX_ARGUMENTS = 12
MAX_OPENINGS = 200
_ARGUMENT = re.compile(r"[a-zA-Z]\w*=")
WorkerCall = Callable[[str, dict[str, Any]], Awaitable[WorkerResponse]]
"""POSTs a body to a path on any worker of the request's model."""


class _ParserRaised(ClientError):
    """The worker answered with `PARSER_RAISED`."""


class _ReasoningReply(msgspec.Struct):
    reasoning_text: str | None = None
    text: str | None = None


class _Call(msgspec.Struct):
    name: str | None = None
    parameters: str = ""


class _CallsReply(msgspec.Struct):
    normal_text: str | None = None
    calls: list[_Call] = []


_reasoning_decoder = msgspec.json.Decoder(_ReasoningReply)
_calls_decoder = msgspec.json.Decoder(_CallsReply)


async def parse_remotely(
    output: OutputParser, options: ParserOptions, call_worker: WorkerCall, *, is_cut: bool
) -> list[Delta]:
    """Parse the text that `output` has buffered. Raises ClientError."""
    deltas: list[Delta] = []
    if text := output.unsplit:
        delimiters = reasoning_format(options.reasoning)
        needs_opening = options.opened and not delimiters.always
        if needs_opening:
            text = delimiters.opening + text
        body = {"text": text, "reasoning_parser": options.reasoning}
        parts = await _call(call_worker, "/separate_reasoning", body, _reasoning_decoder)
        if needs_opening and parts.text == text:  # this parser finds reasoning only if the request announced it
            parts.reasoning_text, _, parts.text = output.unsplit.partition(delimiters.closing)
        deltas += output.take([("reasoning", parts.reasoning_text or ""), ("text", parts.text or "")])
    if text := output.unread(is_cut=is_cut):
        content, calls = await _parse_calls(text, options, call_worker, is_cut=is_cut)
        deltas += output.merge(content, calls, is_cut=is_cut)
    return deltas


async def _parse_calls(
    text: str, options: ParserOptions, call_worker: WorkerCall, *, is_cut: bool
) -> tuple[str, list[tuple[str, str]]]:
    """Return the content, and the name and arguments of each call."""
    if options.forced:
        return read_forced_calls(text)
    # Their parsers never close a cut call, and cost a worker no more than a whole answer on its own chat route.
    is_json_format = bool(format_of(options.calls).syntaxes)
    if not is_json_format and not _is_safe_to_parse(text, options.calls):
        raise ClientError(ErrorType.INTERNAL, "these tool calls need the engine plugin; run infctl doctor")
    body = {"text": text, "tool_call_parser": remote_name(options.calls), "tools": options.tools}
    try:
        parsed = await _call(call_worker, "/parse_function_call", body, _calls_decoder)
    except ClientError as error:
        # SGLang's chat route returns the text when its parser raises. A cut answer does not claim to be whole, and
        # must stay readable when the loss of the last worker is what cut it.
        if is_json_format and (is_cut or isinstance(error, _ParserRaised)):
            return text, []
        raise
    calls = [(call.name, call.parameters) for call in parsed.calls if call.name]
    if not is_json_format:
        schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in options.tools}
        calls = restore_calls(calls, text, schemas)
        if calls and (is_cut or has_unfinished_call(text, len(calls))):
            calls[-1] = (calls[-1][0], "{")  # the parser may have closed them
    return parsed.normal_text or "", calls


def _is_safe_to_parse(text: str, parser: str) -> bool:
    """Return whether a worker can parse `text` without stalling."""
    if parser == "pythonic":
        return len(_ARGUMENT.findall(text)) <= MAX_ARGUMENTS
    return text.count("<tool_call>") <= MAX_OPENINGS


async def _call[T](call_worker: WorkerCall, path: str, body: dict[str, Any], decoder: msgspec.json.Decoder[T]) -> T:
    try:
        async with asyncio.timeout(PARSE_TIMEOUT):
            response = await call_worker(path, body)
        if response.status == PARSER_RAISED:
            raise _ParserRaised(ErrorType.UNAVAILABLE, f"the parser of {response.group} failed on the model's output")
        return decoder.decode(response.body)
    except TimeoutError:
        message = f"no worker parsed the model's output within {PARSE_TIMEOUT:g} s"
        raise ClientError(ErrorType.UNAVAILABLE, message) from None
    except (NoWorkerResponse, msgspec.MsgspecError, ValueError) as error:
        raise ClientError(ErrorType.UNAVAILABLE, f"no worker could parse the model's output: {error}") from None
