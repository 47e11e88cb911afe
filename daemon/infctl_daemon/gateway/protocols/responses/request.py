"""Parses `POST /v1/responses`, and translates it to a chat once the stored items that it names are known."""

from dataclasses import dataclass, fields, replace
from itertools import takewhile
from typing import Any, Literal

import msgspec

from infctl.domain.parsing.output import ParserOptions
from infctl_daemon.gateway.errors import ClientError, error_body, invalid
from infctl_daemon.gateway.protocols.chat.additions import Tool, name_of, with_system_as_notes, withhold_tools
from infctl_daemon.gateway.protocols.chat.request import ChatBody, ChatRequest, chat_request
from infctl_daemon.gateway.protocols.chat.template import render_batch, shows_later_system
from infctl_daemon.gateway.protocols.hosted_tools import ignored_names
from infctl_daemon.gateway.protocols.json_body import LaxDecoder, decode, raw_fields
from infctl_daemon.gateway.protocols.responses.echo import echo_of, sampling_echo
from infctl_daemon.gateway.protocols.responses.items import chat_messages, inline_images, tools_in
from infctl_daemon.gateway.protocols.responses.tools import chat_choice, chat_tools, hosted_types
from infctl_daemon.gateway.protocols.responses.truncation import render_truncated
from infctl_daemon.gateway.protocols.sampling import SamplingBody
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.images import is_remote
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.response_options import Item, ResponseOptions
from infctl_daemon.gateway.request.size_limits import (
    MAX_FIELD_BYTES,
    MAX_MESSAGES,
    MAX_TOOL_BYTES,
    check_at_most,
    check_bytes,
)
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc

TEMPERATURE = 0.7  # SGLang's default in this API, if the model has none
_LOGPROBS = "message.output_text.logprobs"
_CHAT_PARAMS = {
    "messages": "input",
    "prompt": "input",
    "max_tokens": "max_output_tokens",
    "response_format": "text.format",
    "reasoning_effort": "reasoning.effort",
}


class Reasoning(msgspec.Struct):
    effort: str | None = None
    summary: str | None = None


class TextOptions(msgspec.Struct):
    format: dict[str, Any] | None = None


class ResponsesBody(SamplingBody, kw_only=True):
    """The fields that only this API has. Those that only matter to OpenAI's service are ignored."""

    input: str | list[dict[str, Any]] | None = None
    instructions: str | None = None
    previous_response_id: str | None = None
    max_output_tokens: int | None = None
    tools: list[dict[str, Any]] | None = None
    tool_choice: str | dict[str, Any] | None = None
    parallel_tool_calls: bool | None = None
    text: TextOptions | None = None
    reasoning: Reasoning | None = None
    include: list[str] | None = None
    top_logprobs: int | None = None
    store: bool | None = None
    background: bool | None = None
    truncation: Literal["auto", "disabled"] | None = None
    metadata: dict[str, Any] | None = None
    user: str | None = None
    request_id: str | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    conversation: msgspec.Raw = msgspec.Raw(b"")
    prompt: msgspec.Raw = msgspec.Raw(b"")
    other_names: Any = ()  # set by `read_responses`

    @property
    def items(self) -> list[Item]:
        return [{"role": "user", "content": self.input}] if isinstance(self.input, str) else self.input or []


@dataclass(slots=True, kw_only=True)
class ResponsesRequest(ChatRequest):
    options: ResponseOptions

    def batch(
        self, generation: GenerationRequest, parsing: ParserOptions | None, *, enforces_tools: bool
    ) -> RequestBatch:
        batch = ChatRequest.batch(self, generation, parsing, enforces_tools=enforces_tools)
        batch.response = self.options
        generation.sampling.setdefault("temperature", TEMPERATURE)
        self.options.echo |= sampling_echo(generation.sampling)
        loaded = self.images.loaded if self.images else {}
        if fetched := {source: item.url for (_, source), item in loaded.items() if is_remote(source)}:
            inline_images(self.options.history, fetched)
        return batch


_decoder = LaxDecoder(ResponsesBody)


def read_responses(body: bytes) -> ResponsesBody:
    """Parse a body. Raises ClientError naming the invalid field."""
    parsed: ResponsesBody = _decoder.decode(body)
    parsed.other_names = tuple(_decoder.other_fields(decode(raw_fields, body)))
    for name, alternative in (("conversation", "previous_response_id"), ("prompt", "instructions")):
        if bytes(getattr(parsed, name)) not in (b"", b"null"):
            raise invalid(f"{name} is not supported; use {alternative}", name, code="unsupported_parameter")
    if not parsed.items and not parsed.previous_response_id:
        raise invalid("input is required", "input")
    if parsed.n not in (None, 1):
        raise invalid("a response has one output; send several requests instead of n", "n")
    if parsed.background and parsed.store is False:
        raise invalid("background: true requires store: true", "store")
    if parsed.stream and _LOGPROBS in (parsed.include or ()):
        raise invalid("log probabilities cannot be streamed in this API; use /v1/chat/completions", "include")
    for name in ("metadata", "user", "reasoning", "tool_choice"):
        check_bytes(getattr(parsed, name), MAX_FIELD_BYTES, name)
    for name in ("tools", "text"):
        check_bytes(getattr(parsed, name), MAX_TOOL_BYTES, name)
    return parsed


def responses_request(body: ResponsesBody, earlier: list[Item], items: list[Item]) -> ResponsesRequest:
    """Translate a body. Raises ClientError.

    `earlier` is the conversation of the previous response, and `items` the input with its references resolved.
    """
    history = [*earlier, *items]
    include = body.include or ()
    reasoning = body.reasoning or Reasoning()
    check_at_most(len(history), MAX_MESSAGES, "items", "input")
    declared = [*(body.tools or ()), *tools_in(history)]
    tools, calls = chat_tools(declared)
    hosted = hosted_types(declared)
    choice, tools = chat_choice(body.tool_choice or "auto", tools, hosted)
    added = _find_added_tools(body, history, tools)
    if not (messages := chat_messages(body.instructions, history, len(earlier), added)):
        raise invalid("input has no message", "input")
    tools = withhold_tools(messages, tools, added, is_named=isinstance(choice, dict))
    sampling_fields = {name: getattr(body, name) for name in SamplingBody.__struct_fields__}
    if body.text is not None and body.text.format is not None:
        sampling_fields["response_format"] = _response_format(body.text.format)
    chat = chat_request(
        ChatBody(
            **sampling_fields,
            messages=messages,
            max_tokens=body.max_output_tokens,
            tools=tools or None,
            tool_choice=choice,
            parallel_tool_calls=body.parallel_tool_calls,
            reasoning_effort=reasoning.effort,
            chat_template_kwargs=body.chat_template_kwargs,
            logprobs=_LOGPROBS in include,
            top_logprobs=body.top_logprobs if _LOGPROBS in include else None,
        )
    )
    chat.generation.limit_given = False  # as in SGLang, `max_output_tokens` is cut to what the context leaves
    echo = echo_of(body)
    options = ResponseOptions(
        store=echo["store"],
        background=echo["background"],
        echo=echo,
        history=history if echo["store"] else [],
        calls=calls,
        summary=reasoning.summary not in (None, "none"),
        encrypted="reasoning.encrypted_content" in include,
        size=len(msgspec.json.encode((history, echo))),
    )
    chat.ignored += [*ignored_names(hosted), *body.other_names]
    if body.request_id:
        chat.ignored.append("request_id")  # gateways find a response by the id that they gave it
    inherited = {field.name: getattr(chat, field.name) for field in fields(chat)}
    return ResponsesRequest(**inherited, options=options)


def _find_added_tools(body: ResponsesBody, history: list[Item], tools: list[Tool]) -> dict[str, Tool]:
    """Return, by name, the `tools` that only items after the first user message declare."""
    opening = list(takewhile(lambda item: item.get("role") != "user", history))
    first_tools, _ = chat_tools([*(body.tools or ()), *tools_in(opening)])
    first_names = set(map(name_of, first_tools))
    return {name_of(tool): tool for tool in tools if name_of(tool) not in first_names}


def _response_format(text_format: dict[str, Any]) -> dict[str, Any]:
    kind = text_format.get("type")
    if kind in ("text", "json_object"):
        return {"type": kind}
    if kind != "json_schema" or not isinstance(text_format.get("schema"), dict):
        raise invalid("text.format must be text, json_object, or json_schema with a schema", "text.format")
    return {"type": kind, "json_schema": {"name": "response", **text_format}}


async def render_responses(
    request: ResponsesRequest, size: int, served: ServedVariant, rpc: WorkerRpc, pin: str
) -> RequestBatch:
    """Render the chat, with as much of it as `truncation` leaves. Raises ClientError."""

    async def render(chat: ChatRequest, size: int) -> RequestBatch:
        messages = chat.rendering["messages"]
        has_later_system = any(message["role"] == "system" for message in messages[1:])
        if has_later_system and not await shows_later_system(served, rpc, pin):
            chat = replace(chat, rendering={**chat.rendering, "messages": with_system_as_notes(messages)})
        return await render_batch(chat, size, served, rpc, pin)

    if request.options.echo["truncation"] == "auto":
        return await render_truncated(request, served.record.context_length, render)
    return await render(request, max(size, request.options.size))


def responses_error(error: ClientError) -> dict[str, Any]:
    """Return the body of an error, with this API's name for a field of the chat."""
    param = error.param if error.code == "unsupported_parameter" else _CHAT_PARAMS.get(error.param or "", error.param)
    return error_body(error.error, error.message, code=error.code, param=param)
