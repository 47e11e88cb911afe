"""Runs the two halves of SGLang's chat route apart: preparing a request, and parsing its output (ADR 16).

`tool_calls` corrects what the tool parsers find. `serving` is the engine's `OpenAIServingChat`.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import re
import types
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import cache, cached_property
from typing import Any

import msgspec
from pydantic import BaseModel
from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest
from sglang.srt.function_call.function_call_parser import FunctionCallParser
from sglang.srt.managers.detokenizer_manager import DetokenizerManager
from sglang.srt.parser.response_template import grammar_holds_calls, tool_close_token_ids

from infctl_engine import media
from infctl_engine.fields import changed_fields, unknown_fields
from infctl_engine.protocol import Delta, Rendered, RenderRequest, WireDelta
from infctl_engine.replay import log
from infctl_engine.token_feed import Finish
from infctl_engine.tool_calls import CorrectedStream
from infctl_engine.tool_values import parameters_for_parser
from infctl_engine.value_markup import ValueMarkup

MAX_WHOLE_BYTES = 512 * 1024  # a journal writes it to etcd as one value
MAX_PYTHONIC_ARGUMENTS = 4  # that parser's time is exponential in their number, so it gets no second run with more
_MARKER_START = re.compile(r"\s*<[|\w]*")
_PYTHONIC_ARGUMENT = re.compile(r"[a-zA-Z]\w*=")


class _ParserState(msgspec.Struct):
    """A chat request as rendering left it, without its history.

    `models` are the fields that must be validated again. `attributes` must not be: rendering sets values that no
    client may send.
    """

    models: dict[str, Any]
    attributes: dict[str, Any]
    model_stops: list[str]
    parse_calls: bool
    whole: bool = False


def render(serving: Any, body: RenderRequest) -> Rendered:
    """Raises ValueError for a chat that SGLang refuses."""
    request = ChatCompletionRequest.model_validate({**body.chat, "stream": True})
    if refusal := serving._validate_request(request):
        raise ValueError(refusal)
    client_stops = _strings(request.stop)
    generation, request = _convert(serving, request)
    input_ids = generation.input_ids or serving.tokenizer_manager.tokenizer.encode(generation.text)
    sampling = {name: value for name, value in generation.sampling_params.items() if value is not None}
    rendered = Rendered(list(input_ids), sampling, bool(generation.require_reasoning))
    rendered.fields = changed_fields(generation)
    rendered.ignored = unknown_fields(request, body.chat)
    parses_calls = (body.parse_calls or body.whole) and serving._tool_call_parsing_active(request)
    if serving.reasoning_parser or parses_calls or serving._encoding_output() is not None:
        model_stops = [stop for stop in _strings(sampling.get("stop")) if stop not in client_stops]
        state = _ParserState(*_fields_of(request), model_stops, body.parse_calls, body.whole)
        rendered.parser_state = msgspec.json.encode(state).decode()
        rendered.reasoning_end = getattr(serving._reasoning_detector, "think_end_token", None) or ""
    media.describe(serving.tokenizer_manager, generation, rendered)
    if body.packed:
        rendered.pack()
    return rendered


def _convert(serving: Any, request: Any) -> tuple[Any, Any]:
    """Return the `GenerateReqInput`, and the request for the parsers. A forced call gets the grammar of strict tools.

    SGLang builds grammars from `_effective_tools`, and the prompt from the request's own tools, so that is unchanged.
    """
    forced_tools = []
    if _forces_call(request):
        forced_tools = serving._effective_tools(request)
        if request.tool_choice != "required":  # some grammars would allow the other tools too
            forced_tools = [tool for tool in forced_tools if tool.function.name == request.tool_choice.function.name]
        strict_tools = copy.deepcopy(forced_tools)
        _make_strict(strict_tools)
        serving = copy.copy(serving)
        serving._effective_tools = lambda _request: strict_tools
    generation, request = serving._convert_to_internal_request(request)
    _make_strict(forced_tools)  # a parser infers the grammar from them
    return generation, request


def _forces_call(request: Any) -> bool:
    return request.tool_choice not in (None, "auto", "none")


def _make_strict(tools: list[Any]) -> None:
    for tool in tools:
        tool.function.strict = True
        tool.function.parameters = tool.function.parameters or {"type": "object", "properties": {}}


def _strings(stop: str | list[str] | None) -> list[str]:
    return [stop] if isinstance(stop, str) else list(stop or ())


def _fields_of(request: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the `models` and `attributes` of a parser's state."""
    *history, last = request.messages
    request.messages = [*(message for message in history if getattr(message, "tools", None)), last]
    for message in request.messages:
        if message.role != "assistant":  # an answer may continue the assistant's text
            message.content = ""
    private = request.__pydantic_private__.items()
    attributes: dict[str, Any] = {name: value for name, value in private if isinstance(value, str | int)}
    model_names = set()
    for name in request.model_fields_set - {"input_ids"}:
        value = getattr(request, name)
        if any(isinstance(item, BaseModel) for item in (value if isinstance(value, list) else [value])):
            model_names.add(name)
        else:
            attributes[name] = value
    return request.model_dump(mode="json", include=model_names, by_alias=True, exclude_unset=True), attributes


def _request_of(state: _ParserState) -> Any:
    request = ChatCompletionRequest.model_validate(state.models)
    for name, value in state.attributes.items():
        if hasattr(request, name):  # another version of SGLang may have rendered it
            setattr(request, name, value)
    return request


class ChatRouteError(Exception):
    """SGLang's chat route answered with an error event."""


@types.coroutine
def _next_frame() -> Generator[None, Any, Any]:
    """Suspend the chat route until `SglangParser` sends it a frame."""
    return (yield)


class _FrameSource:
    """Stands in for the tokenizer manager, so that the chat route reads our frames."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)

    async def generate_request(self, *args: Any, **kwargs: Any) -> AsyncIterator[dict[str, Any]]:
        while (frame := await _next_frame()) is not None:
            yield frame


@cache
def _stop_settings(serving: Any) -> Any:
    """Return what SGLang's `trim_matched_stop` reads of its detokenizer, which is another process."""
    return types.SimpleNamespace(
        is_tool_call_parser_gpt_oss=serving.tool_call_parser == "gpt-oss",
        tool_close_token_ids=tool_close_token_ids(serving.tool_call_parser, serving.tokenizer_manager.tokenizer),
    )


def _client_stop_ids(manager: Any, sampling: dict[str, Any]) -> list[int]:
    """Return the request's stop tokens, without the model's own end tokens."""
    end_ids = {
        manager.tokenizer.eos_token_id,
        *(getattr(manager.tokenizer, "additional_stop_token_ids", None) or ()),
        *(manager.model_config.hf_eos_token_id or ()),
    }
    return [token for token in sampling.get("stop_token_ids") or () if token not in end_ids]


class _ToolParser:
    """The `ToolParser` of one request. The chat route must `bind` its arguments before a step."""

    def __init__(self, serving: Any, request: Any) -> None:
        self._serving = serving
        self._request = request
        self._parsers: dict[int, Any] = {}  # the route makes one where there is none
        self._step: Callable[..., AsyncIterator[str]] | None = None

    def bind(self, index: int, *args: Any, **kwargs: Any) -> None:
        self._parsers = args[0]
        self._step = lambda text, flush: self._serving._process_tool_call_stream(
            index, text, *args, flush=flush, **kwargs
        )

    @cached_property
    def _sglang_parser(self) -> Any:
        serving = self._serving
        tools = serving._effective_tools(self._request)
        return FunctionCallParser(tools, serving.tool_call_parser, tokenizer=serving.tokenizer_manager.tokenizer)

    @cached_property
    def closing(self) -> str:
        detector = self._sglang_parser.detector
        marker = (getattr(detector, "eot_token", "") or getattr(detector, "tool_call_end_token", "")).strip()
        return marker if marker.endswith(">") else ""  # a bracket also occurs in arguments

    def has_markup(self, text: str) -> bool:
        return self._would_stall(text) or bool(self._sglang_parser.has_tool_call(text))

    def parse_step(self, text: str, *, flush: bool = False) -> list[Delta]:
        assert self._step is not None
        deltas: list[Delta] = []
        with contextlib.suppress(StopIteration):  # it awaits nothing
            _collect(self._step(text, flush), lambda event: deltas.extend(_deltas_of(event))).send(None)
        return deltas

    def flush(self) -> list[Delta]:
        return self.parse_step("", flush=True)

    def restart(self) -> None:
        self._parsers.clear()

    def parse_whole(self, text: str) -> list[Delta]:
        if self._would_stall(text):
            return []
        request = self._request
        is_constrained = grammar_holds_calls(
            request._response_parser_tool_grammar, request._response_parser_grammar_start
        )
        tools = self._serving._effective_tools(request)
        finish = {"type": "length"}  # with `stop`, some parsers raise for a call that has not ended
        calls, content, _ = self._serving._process_tool_calls(
            text, tools, finish, request.tool_choice, 0, request._response_parser_prefix, is_constrained
        )
        return _deltas_in({"content": content, "tool_calls": [call.model_dump() for call in calls or ()]})

    def _would_stall(self, text: str) -> bool:
        is_pythonic = self._serving.tool_call_parser == "pythonic"
        return is_pythonic and len(_PYTHONIC_ARGUMENT.findall(text)) > MAX_PYTHONIC_ARGUMENTS


class SglangParser:
    """The `ChatParser` for one `GenerateReqInput`. It must be closed.

    The chat route awaits nothing but frames, so it runs as a plain coroutine, without the event loop.
    """

    def __init__(self, serving: Any, generation: Any, parser_state: str) -> None:
        state = msgspec.json.decode(parser_state, type=_ParserState)
        sampling = generation.sampling_params
        self.model_stops: Sequence[str] = state.model_stops
        self.client_stop_ids: Sequence[int] = _client_stop_ids(serving.tokenizer_manager, sampling)
        self._tokenizer = serving.tokenizer_manager.tokenizer
        self._decoding = {
            name: sampling.get(name, True) for name in ("skip_special_tokens", "spaces_between_special_tokens")
        }
        self._stop_settings = _stop_settings(serving)
        self._no_stop_trim = sampling.get("no_stop_trim", False)
        meta = {"id": generation.rid, "prompt_tokens": len(generation.input_ids), "weight_version": ""}
        self._frame: dict[str, Any] = {"text": "", "output_ids": [], "meta_info": meta}
        self._events: list[str | list[Delta]] = []
        self._state = state
        self._request = _request_of(state)
        schemas = {}
        for tool in serving._effective_tools(self._request):
            schemas[tool.function.name] = tool.function.parameters
            tool.function.parameters = parameters_for_parser(serving.tool_call_parser, tool.function.parameters)
        self._tool_parser = _ToolParser(serving, self._request)
        self._calls = CorrectedStream(self._tool_parser, schemas)
        self._text_opening = _text_opening(serving, sampling) if self._request.separate_reasoning else ""
        self._last_text = ""  # the last delta, if it was text
        self._is_reasoning = bool(generation.require_reasoning)
        self._markup = ValueMarkup(serving.tool_call_parser if schemas else "", is_reasoning=self._is_reasoning)
        serving = copy.copy(serving)
        serving.tokenizer_manager = _FrameSource(serving.tokenizer_manager)
        self._serving = copy.copy(serving)  # for whole texts
        if not state.parse_calls:
            serving.tool_call_parser = None
        serving._process_tool_call_stream = self._parse_calls
        serving._check_for_unstreamed_tool_args = lambda *args, **kwargs: None  # it would close half a call
        self._route = _collect(serving._generate_chat_stream(generation, self._request, None), self._events.append)
        self._route.send(None)

    async def _parse_calls(self, index: int, text: str, *args: Any, flush: bool, **kwargs: Any) -> AsyncIterator[Any]:
        """Stands in for the chat route's step through the tool parser."""
        self._tool_parser.bind(index, *args, **kwargs)
        yield self._calls.finish(text) if flush else self._calls.feed(text)

    def decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, **self._decoding))

    def trim_stop(self, output: Any, finish: Finish) -> Any:
        return DetokenizerManager.trim_matched_stop(self._stop_settings, output, finish, self._no_stop_trim)

    def parse(self, ids: list[int], text: str, finish: Finish | None) -> list[Delta]:
        """Raises whatever SGLang's parsers raise."""
        if finish and text and hasattr(self._serving._reasoning_detector, "TEXT_START_TOKEN"):
            return self.parse([], text, None) + self.parse(ids, "", finish)  # it stops at the end of the reasoning
        text = self._markup.hide(text, is_last=bool(finish))
        frame = self._frame
        whole_text = frame.pop("text")  # with only one reference, CPython extends it without a copy
        whole_text += text
        frame["text"] = self._with_text_opening(whole_text, len(text)) if self._text_opening else whole_text
        frame["output_ids"] += ids
        finish = finish and dict(finish)  # SGLang changes it when it finds calls
        frame["meta_info"].update(finish_reason=finish, completion_tokens=len(frame["output_ids"]))
        try:
            self._route.send(frame)
        except StopIteration:  # only an error ends the route before its frames end
            raise ChatRouteError(*self._events[-2:-1]) from None
        deltas: list[Delta] = []
        for event in self._events:
            deltas += _deltas_of(event) if isinstance(event, str) else event
        self._events.clear()
        if deltas:
            self._last_text = deltas[-1][1] if deltas[-1][0] == "text" else ""
        return self._markup.reveal(deltas + self._text_held_by_reasoning_parser() if finish else deltas)

    def _text_held_by_reasoning_parser(self) -> list[Delta]:
        """That of gpt-oss keeps what could begin a marker, even at the end."""
        if not self._last_text:
            return []
        _, found, rest = self._frame["text"].rpartition(self._last_text)
        return [("text", rest)] if found and _MARKER_START.fullmatch(rest) else []

    def _with_text_opening(self, text: str, new_length: int) -> str:
        """Insert the marker at the end of the reasoning, if that is among the last `new_length` characters."""
        position = 0
        if self._is_reasoning:
            reasoning_end = self._serving._reasoning_detector.think_end_token
            position = text.find(reasoning_end, max(0, len(text) - new_length - len(reasoning_end)))
            if position < 0:
                return text
            position += len(reasoning_end)
        opening = self._text_opening
        self._text_opening = ""
        return text[:position] + opening + text[position:]

    def _whole_deltas(self) -> list[Delta] | None:
        """Return what the parsers for whole texts find, or None if the streamed answer is better."""
        if self._calls.overrules_whole:
            return None
        outputs = []  # without the reasoning
        serving = copy.copy(self._serving)

        def parse_calls(text: str, *args: Any, **kwargs: Any) -> Any:
            outputs.append(text)
            return self._serving._process_tool_calls(text, *args, **kwargs)

        serving._process_tool_calls = parse_calls
        frame = {**self._frame, "meta_info": copy.deepcopy(self._frame["meta_info"])}  # they change the finish reason
        try:
            message = serving._build_chat_response(self._request, [frame], 0).choices[0].message
        except Exception:
            log.exception("infctl: cannot parse a whole answer, so the client gets the streamed one")
            return None
        if _forces_call(self._request) and not message.tool_calls:  # as after reasoning that stays in the text
            return None
        deltas = _deltas_in(message.model_dump())
        return self._markup.reveal(self._calls.correct_whole(deltas, outputs[0]) if outputs else deltas)

    async def parse_whole(self) -> tuple[WireDelta, ...]:
        """Return the finished output as a `whole` delta, if the client waits for a whole answer."""
        if not self._state.whole or (deltas := await asyncio.to_thread(self._whole_deltas)) is None:
            return ()
        try:
            encoded = msgspec.json.encode(deltas)
        except UnicodeError:  # the model has escaped half of a surrogate pair
            return ()
        return (("whole", encoded.decode()),) if len(encoded) <= MAX_WHOLE_BYTES else ()

    def close(self) -> None:
        with contextlib.suppress(Exception):  # StopIteration, or it has failed before
            self._route.send(None)


def _text_opening(serving: Any, sampling: dict[str, Any]) -> str:
    """Return a marker without which the reasoning parser drops the answer, if a grammar keeps the model from it."""
    has_grammar = any(map(sampling.get, ("json_schema", "regex", "ebnf")))
    return getattr(serving._reasoning_detector, "TEXT_START_TOKEN", "") if has_grammar else ""


async def _collect(events: AsyncIterator[Any], take: Callable[[Any], None]) -> None:
    async for event in events:
        take(event)


def _deltas_of(event: str) -> list[Delta]:
    choices = msgspec.json.decode(event.removeprefix("data: "))["choices"]
    return [delta for choice in choices for delta in _deltas_in(choice["delta"])]


def _deltas_in(message: dict[str, Any]) -> list[Delta]:
    deltas: list[Delta] = []
    if reasoning := message.get("reasoning_content"):
        deltas.append(("reasoning", reasoning))
    if text := message.get("content"):
        deltas.append(("text", text))
    for call in message.get("tool_calls") or ():
        if name := call["function"].get("name"):
            deltas.append(("call", name))
        if arguments := call["function"].get("arguments"):
            deltas.append(("arguments", arguments))
    return deltas
