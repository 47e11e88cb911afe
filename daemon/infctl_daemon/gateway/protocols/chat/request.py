"""Parses `POST /v1/chat/completions` into the input for the chat template and the generation settings."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from infctl.domain.parsing.output import ParserOptions
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.history import check_messages, tools_in
from infctl_daemon.gateway.protocols.json_body import LaxDecoder, decode, raw_fields
from infctl_daemon.gateway.protocols.refused_fields import split_guarded
from infctl_daemon.gateway.protocols.response_format import for_template
from infctl_daemon.gateway.protocols.sampling import SamplingBody, check_alternatives, extra_of, returns_of, sampling_of
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch, check_count, multiply
from infctl_daemon.gateway.request.images import RequestImages
from infctl_daemon.gateway.request.size_limits import (
    MAX_FIELD_BYTES,
    MAX_MESSAGES,
    MAX_TOOL_BYTES,
    MAX_TOOLS,
    check_at_most,
    check_bytes,
    check_settings,
    checked_rids,
)

GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")


class ChatBody(SamplingBody, kw_only=True):
    """The fields that only chats have."""

    messages: list[dict[str, Any]]
    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None
    tools: list[dict[str, Any]] | None = None
    tool_choice: str | dict[str, Any] | None = None
    parallel_tool_calls: bool | None = None
    separate_reasoning: bool = True
    stream_reasoning: bool = True
    reasoning_effort: str | float | None = None
    reasoning: Any = None
    thinking: Any = None
    task: str | None = None
    continue_final_message: bool = False
    chat_template_kwargs: dict[str, Any] | None = None
    input_ids: list[Annotated[int, msgspec.Meta(ge=0, lt=2**31)]] | None = None
    return_prompt_token_ids: bool = False
    return_meta_info: bool = False
    return_input_ids_in_sglext: bool = False
    return_output_ids_in_sglext: bool = False
    return_sampling_mask: bool = False
    sampling_logprobs_mode: str | None = None


@dataclass(slots=True)
class ChatRequest:
    """A chat before it is rendered. `rendering` is sent unchanged to a worker.

    `parsing` holds the client's options; the endpoint determines which parsers are available. `input_ids` is the
    prompt if the client rendered it itself. `images` is set by the route.
    """

    rendering: dict[str, Any]
    generation: GenerationRequest
    n: int
    top_logprobs: int | None
    stream: bool
    include_usage: bool | None
    token_ids: bool
    recovery: str | None = None
    parsing: ParserOptions = ParserOptions()
    separate_reasoning: bool = True
    input_ids: list[int] | None = None
    rids: list[str] = field(default_factory=list)
    returns: list[str] = field(default_factory=list)
    images: RequestImages | None = None
    ignored: list[str] = field(default_factory=list)  # fields that were left out
    other: dict[str, Any] = field(default_factory=dict)  # fields that SGLang's chat layer has yet to read

    @property
    def model(self) -> str:
        return self.generation.model

    def generation_for(self, prompt_ids: Sequence[int], record: EndpointRecord) -> GenerationRequest:
        """Return a copy of `generation` for the rendered prompt, with the model's defaults for unset parameters."""
        sampling = {**record.sampling_defaults, **self.generation.sampling}
        return replace(self.generation, prompt=prompt_ids, sampling=sampling)

    def batch(
        self, generation: GenerationRequest, parsing: ParserOptions | None, *, enforces_tools: bool
    ) -> RequestBatch:
        """Build the batch. `enforces_tools`: a grammar holds tool calls to their schemas."""
        tools = self.parsing.tools
        ignored = []
        if not enforces_tools and any(tool["function"].get("strict") for tool in tools):
            ignored.append("strict")
        finds_calls = parsing is not None and (parsing.calls or parsing.forced)
        if tools and self.parsing.single and not finds_calls:
            ignored.append("parallel_tool_calls")
        answers = multiply(generation, self.n)
        return RequestBatch(
            answers,
            stream=self.stream,
            per_prompt=self.n,
            keep=self.n,
            token_ids=self.token_ids,
            include_usage=self.include_usage,
            top_logprobs=self.top_logprobs,
            recovery=self.recovery,
            parsing=parsing,
            rids=self.rids,
            returns=self.returns,
            ignored=[*ignored, *self.ignored, *self.other],
        )


def has_grammar(sampling: dict[str, Any]) -> bool:
    return any(sampling.get(name) for name in GRAMMARS)


_decoder = LaxDecoder(ChatBody, no_booleans=("max_tokens", "max_completion_tokens"))
_TEMPLATE_FIELDS = ("tools", "reasoning_effort", "reasoning", "thinking", "task", "chat_template_kwargs")


def read_chat(body: bytes) -> ChatRequest:
    """Parse a body. Raises ClientError naming the invalid field."""
    return chat_request(_decoder.decode(body), _decoder.other_fields(decode(raw_fields, body)))


def chat_request(parsed: ChatBody, other: dict[str, Any] | None = None) -> ChatRequest:
    """Validate a chat, which another API may have built from its own request. Raises ClientError."""
    _check_sizes(parsed)
    other, guarded = split_guarded(other or {})
    check_messages(parsed.messages)
    n = check_count(parsed.n)
    top_logprobs = check_alternatives(parsed.top_logprobs or 0, "top_logprobs") if parsed.logprobs else None
    extra = extra_of(parsed)
    sampling, ignored = sampling_of(parsed)
    tools = _select_tools(parsed)
    forced = parsed.tool_choice not in (None, "auto", "none")
    if forced:
        _check_no_grammar(parsed)
    if top_logprobs is not None:
        extra |= {"return_logprob": True, "top_logprobs_num": top_logprobs}
    if parsed.return_meta_info:
        extra |= {"return_text_in_logprobs": True}
    if parsed.return_sampling_mask:
        extra |= {"return_sampling_mask": True, "sampling_logprobs_mode": parsed.sampling_logprobs_mode}
    limit = parsed.max_tokens if parsed.max_completion_tokens is None else parsed.max_completion_tokens
    generation = GenerationRequest(parsed.model, [], sampling, limit, extra, may_be_empty=True)
    check_settings([generation], n)
    return ChatRequest(
        rendering=_template_fields(parsed, tools, forced=forced),
        generation=generation,
        n=n,
        top_logprobs=top_logprobs,
        stream=parsed.stream,
        include_usage=parsed.include_usage,
        token_ids=parsed.return_token_ids,
        recovery=parsed.recovery,
        parsing=ParserOptions(
            tools=tools,
            forced=forced,
            stream_reasoning=parsed.stream_reasoning,
            earlier=_count_calls(parsed.messages),
            single=parsed.parallel_tool_calls is False,
            whole_answer=not parsed.stream,
        ),
        separate_reasoning=parsed.separate_reasoning,
        input_ids=parsed.input_ids,
        rids=checked_rids(parsed.rid, 1),
        returns=_requested_returns(parsed),
        ignored=guarded + ignored,
        other=other,
    )


def _template_fields(parsed: ChatBody, tools: list[dict[str, Any]], *, forced: bool) -> dict[str, Any]:
    """Return the fields that can change the prompt. `tools` are those that the model may call."""
    rendering = {
        name: value for name in ("messages", *_TEMPLATE_FIELDS) if (value := getattr(parsed, name)) is not None
    }
    if parsed.continue_final_message:
        rendering["continue_final_message"] = True
    if isinstance(parsed.tool_choice, dict):
        rendering["tool_choice"] = {"type": "function", "function": {"name": tools[0]["function"]["name"]}}
    elif forced or parsed.tool_choice == "none":
        rendering["tool_choice"] = parsed.tool_choice
    if parsed.response_format and (response_format := for_template(parsed.response_format)):
        rendering["response_format"] = response_format
    return rendering


def _requested_returns(parsed: ChatBody) -> list[str]:
    """Return the optional parts of the response that the client wants. Raises ClientError."""
    for name in ("return_prompt_token_ids", "return_meta_info"):
        if parsed.stream and getattr(parsed, name):
            raise invalid(f"{name} is not supported with streaming", name)
    if parsed.return_sampling_mask and not parsed.return_meta_info:
        raise invalid("return_sampling_mask requires return_meta_info: true", "return_sampling_mask")
    token_ids = parsed.return_token_ids and not parsed.stream
    wanted = {
        "prompt_token_ids": parsed.return_prompt_token_ids or token_ids,
        "response_token_ids": token_ids,
        "meta_info": parsed.return_meta_info,
        "input_ids": parsed.return_input_ids_in_sglext,
        "output_ids": parsed.return_output_ids_in_sglext,
    }
    return returns_of(parsed) + [name for name, is_wanted in wanted.items() if is_wanted]


def _select_tools(parsed: ChatBody) -> list[dict[str, Any]]:
    """Return the tools that the model may call. Raises ClientError."""
    tools = [*(parsed.tools or ()), *tools_in(parsed.messages)]
    choice = parsed.tool_choice
    check_at_most(len(tools), MAX_TOOLS, "entries", "tools")
    for number, tool in enumerate(tools):
        function = tool.get("function") if isinstance(tool, dict) else None
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise invalid("a tool must be {type: function, function: {name, parameters}}", f"tools[{number}]")
    if choice == "none":
        return []
    if isinstance(choice, dict):
        function = choice.get("function")
        name = function.get("name") if isinstance(function, dict) else None
        tools = [tool for tool in tools if tool["function"]["name"] == name]
    elif choice not in (None, "auto", "required"):
        raise invalid("tool_choice must be auto, none, required or {type: function, function: {name}}", "tool_choice")
    if choice not in (None, "auto") and not tools:
        raise invalid("tool_choice forces a call, but tools has no matching tool", "tool_choice")
    return tools


def _check_no_grammar(parsed: ChatBody) -> None:
    for name in ("response_format", *GRAMMARS):
        if (grammar := getattr(parsed, name)) and grammar != {"type": "text"}:
            raise invalid(f"{name} cannot be combined with a tool_choice that forces a call", name)


def _count_calls(messages: list[dict[str, Any]]) -> int:
    call_lists = (message.get("tool_calls") for message in messages)
    return sum(len(calls) for calls in call_lists if isinstance(calls, list))


def _check_sizes(parsed: ChatBody) -> None:
    check_at_most(len(parsed.messages), MAX_MESSAGES, "entries", "messages")
    for name in _TEMPLATE_FIELDS:
        if value := getattr(parsed, name):
            is_large = name in ("tools", "chat_template_kwargs")
            check_bytes(value, MAX_TOOL_BYTES if is_large else MAX_FIELD_BYTES, name)
