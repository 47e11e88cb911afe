"""Runs the two halves of SGLang's chat route apart: preparing a request, and parsing its output (ADR 16).

Nothing here knows a model family. `serving` is the engine's `OpenAIServingChat`.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import types
from collections.abc import AsyncIterator, Generator, Sequence
from functools import cache
from typing import Any

import msgspec
from pydantic import BaseModel
from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest
from sglang.srt.managers.detokenizer_manager import DetokenizerManager
from sglang.srt.parser.response_template import tool_close_token_ids

from infctl_engine import media
from infctl_engine.fields import changed_fields, unknown_fields
from infctl_engine.protocol import Delta, Rendered, RenderRequest, WireDelta
from infctl_engine.replay import log
from infctl_engine.token_feed import Finish

MAX_WHOLE_BYTES = 512 * 1024  # a journal writes it to etcd as one value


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
        self._events: list[str] = []
        serving = copy.copy(serving)
        serving.tokenizer_manager = _FrameSource(serving.tokenizer_manager)
        self._serving = copy.copy(serving)  # for whole texts
        if not state.parse_calls:
            serving.tool_call_parser = None
        self._state = state
        self._calls = 0
        self._has_arguments = False  # of the last call
        if hasattr(serving, "_check_for_unstreamed_tool_args"):
            serving._check_for_unstreamed_tool_args = self._close_call
        self._route = self._collect(serving._generate_chat_stream(generation, _request_of(state), None))
        self._route.send(None)

    async def _collect(self, events: AsyncIterator[str]) -> None:
        async for event in events:
            self._events.append(event)

    def decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, **self._decoding))

    def trim_stop(self, output: Any, finish: Finish) -> Any:
        return DetokenizerManager.trim_matched_stop(self._stop_settings, output, finish, self._no_stop_trim)

    def parse(self, ids: list[int], text: str, finish: Finish | None) -> list[Delta]:
        """Raises whatever SGLang's parsers raise."""
        frame = self._frame
        whole_text = frame.pop("text")  # with only one reference, CPython extends it without a copy
        whole_text += text
        frame["text"] = whole_text
        frame["output_ids"] += ids
        finish = finish and dict(finish)  # SGLang changes it when it finds calls
        frame["meta_info"].update(finish_reason=finish, completion_tokens=len(frame["output_ids"]))
        try:
            self._route.send(frame)
        except StopIteration:  # only an error ends the route before its frames end
            raise ChatRouteError(*self._events[-2:-1]) from None
        deltas = self._unread_deltas()
        self._events.clear()
        for kind, _ in deltas:
            if kind in ("call", "arguments"):
                self._calls += kind == "call"
                self._has_arguments = kind == "arguments"
        if finish and self._calls and not self._has_arguments and self._ends_in_broken_call():
            deltas.append(("arguments", "{"))  # clients take empty arguments for a complete call
        return deltas

    def _unread_deltas(self) -> list[Delta]:
        deltas: list[Delta] = []
        for event in self._events:
            for choice in msgspec.json.decode(event.removeprefix("data: "))["choices"]:
                deltas += _deltas_in(choice["delta"])
        return deltas

    def _close_call(self, *args: Any, **kwargs: Any) -> Any:
        """SGLang ends a stream by closing the arguments that it could read, even if the model wrote more of them."""
        event = self._serving._check_for_unstreamed_tool_args(*args, **kwargs)
        return None if event and self._ends_in_broken_call() else event

    def _ends_in_broken_call(self) -> bool:
        """Tell whether the stream has a call that the parser for whole texts rejects."""
        whole = self._whole_deltas()
        return whole is not None and _count_calls(whole) < self._calls + _count_calls(self._unread_deltas())

    def _whole_deltas(self) -> list[Delta] | None:
        """Return what the parsers for whole texts find, or None if they fail."""
        request = _request_of(self._state)
        frame = {**self._frame, "meta_info": copy.deepcopy(self._frame["meta_info"])}  # they change the finish reason
        try:
            message = self._serving._build_chat_response(request, [frame], 0).choices[0].message
        except Exception:
            log.exception("infctl: cannot parse a whole answer, so the client gets the streamed one")
            return None
        if _forces_call(request) and not message.tool_calls:  # as after reasoning that stays in the text
            return None
        return _deltas_in(message.model_dump())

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


def _count_calls(deltas: list[Delta]) -> int:
    return sum(kind == "call" for kind, _ in deltas)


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
