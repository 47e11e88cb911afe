"""The body of `POST /v1/chat/completions`: what a worker renders to ids, and what is then generated from them.

Messages are checked as far as the gateway can name what is wrong; the template has the last word (`render`).
Parts that would be lost on the way to ids (images, audio) are refused, never left out in silence. A call that is forced
is a grammar: the engine can say nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace
from tokenizers import Tokenizer

from infctl.domain.answer_text import Parsing
from infctl.domain.forced_calls import schema_of_calls
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.asked import Asked, Bundle, check_count, check_total, multiply
from infctl_daemon.gateway.body_json import decode
from infctl_daemon.gateway.body_sampling import SamplingBody, extra_of, sampling_of
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.parsers import parse_as
from infctl_daemon.gateway.sizes import (
    MAX_FIELD_BYTES,
    MAX_MESSAGES,
    MAX_TOOL_BYTES,
    MAX_TOOLS,
    check_at_most,
    check_bytes,
    check_settings,
)

ROLES = ("system", "developer", "user", "assistant", "tool", "function")
MAX_TOP_LOGPROBS = 20


class ChatBody(SamplingBody, kw_only=True):
    """What a chat has beside the fields it shares with completions."""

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
    functions: msgspec.Raw = msgspec.Raw(b"")
    function_call: msgspec.Raw = msgspec.Raw(b"")
    modalities: list[str] | None = None
    reasoning_effort: str | float | None = None
    thinking: Any = None
    continue_final_message: bool = False
    add_generation_prompt: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None


@dataclass(slots=True)
class ChatAsked:
    """A chat before its prompt is known. `rendering` goes to a worker's `/tokenize` as it is.

    `parsing` is what the client says of it; which parsers there are is known by the endpoint.
    """

    rendering: dict[str, Any]
    answer: Asked
    n: int
    top_logprobs: int | None
    stream: bool
    include_usage: bool
    token_ids: bool
    recovery: str | None = None
    parsing: Parsing = Parsing()
    separate_reasoning: bool = True

    @property
    def model(self) -> str:
        return self.answer.model

    def bundle(self, prompt_ids: list[int], record: EndpointRecord, tokenizer: Tokenizer) -> Bundle:
        """What the client left open is filled with the model's own sampling parameters."""
        answer = replace(self.answer, prompt=prompt_ids, sampling={**record.sampling_defaults, **self.answer.sampling})
        parsing = parse_as(self, answer, prompt_ids, record, tokenizer)
        answers = multiply(answer, self.n)
        return Bundle(
            answers,
            stream=self.stream,
            per_prompt=self.n,
            keep=self.n,
            token_ids=self.token_ids,
            include_usage=self.include_usage,
            top_logprobs=self.top_logprobs,
            recovery=self.recovery,
            parsing=parsing,
        )


_decoder = msgspec.json.Decoder(ChatBody)
_RENDERING = ("tools", "reasoning_effort", "thinking", "continue_final_message", "chat_template_kwargs")


def read_chat(body: bytes) -> ChatAsked:
    """Raises ClientError with the field at fault."""
    asked: ChatBody = decode(_decoder, body)
    _check_sizes(asked)
    _check_unserved(asked)
    _check_messages(asked.messages)
    n = check_count(asked.n)
    check_total(1, n)
    top = _top_logprobs(asked)
    rendering = {name: value for name in _RENDERING if (value := getattr(asked, name)) not in (None, False)}
    if asked.add_generation_prompt is not None:
        rendering["add_generation_prompt"] = asked.add_generation_prompt
    if asked.tools and asked.tool_choice == "none":
        rendering["tool_choice"] = "none"
    extra, sampling = extra_of(asked), sampling_of(asked)
    tools = _callable(asked)
    forced = asked.tool_choice not in (None, "auto", "none")
    if forced:
        rendering["tools"] = tools
        sampling["json_schema"] = _grammar(asked, tools)
    if top is not None:
        extra |= {"return_logprob": True, "top_logprobs_num": top}
    answer = Asked(model=asked.model, prompt=[], sampling=sampling, max_new=_limit(asked), extra=extra)
    check_settings([answer], n)
    return ChatAsked(
        rendering={"messages": asked.messages, **rendering},
        answer=answer,
        n=n,
        top_logprobs=top,
        stream=asked.stream,
        include_usage=asked.include_usage,
        token_ids=asked.return_token_ids,
        recovery=asked.recovery,
        parsing=Parsing(
            tools=tools, forced=forced, stream_reasoning=asked.stream_reasoning, earlier=_calls_in(asked.messages)
        ),
        separate_reasoning=asked.separate_reasoning,
    )


def _callable(asked: ChatBody) -> list[dict[str, Any]]:
    """The tools that the answer may call. Raises ClientError."""
    tools, choice = asked.tools or [], asked.tool_choice
    if choice == "none":
        return []
    if isinstance(choice, dict):
        function = choice.get("function")
        name = function.get("name") if isinstance(function, dict) else None
        tools = [tool for tool in tools if tool["function"]["name"] == name]
    elif choice not in (None, "auto", "required"):
        raise invalid("tool_choice is auto, none, required or {type: function, function: {name}}", "tool_choice")
    if choice not in (None, "auto") and not tools:
        raise invalid("tool_choice forces a call, and no such tool is offered", "tool_choice")
    return tools


def _grammar(asked: ChatBody, tools: list[dict[str, Any]]) -> str:
    """The schema of a forced call. Raises ClientError."""
    for name in ("response_format", "json_schema", "regex", "ebnf", "structural_tag"):
        given = getattr(asked, name)
        if given is not None and given != {"type": "text"}:
            raise invalid(f"tool_choice forces a call, which leaves no room for {name}", name)
    try:
        schema = schema_of_calls(tools, several=asked.parallel_tool_calls is not False)
    except ValueError as error:
        raise invalid(str(error), "tools") from None
    return msgspec.json.encode(schema).decode()


def _calls_in(messages: list[dict[str, Any]]) -> int:
    found = (message.get("tool_calls") for message in messages)
    return sum(len(calls) for calls in found if isinstance(calls, list))


def _check_sizes(asked: ChatBody) -> None:
    check_at_most(len(asked.messages), MAX_MESSAGES, "entries", "messages")
    check_at_most(len(asked.tools or ()), MAX_TOOLS, "entries", "tools")
    for name in _RENDERING:
        if value := getattr(asked, name):
            large = name in ("tools", "chat_template_kwargs")
            check_bytes(value, MAX_TOOL_BYTES if large else MAX_FIELD_BYTES, name)


def _check_unserved(asked: ChatBody) -> None:
    for name in ("functions", "function_call"):
        if bytes(getattr(asked, name)) not in (b"", b"null", b"[]"):
            raise invalid(f"{name} was replaced by tools, which are served", name)
    if asked.modalities and asked.modalities != ["text"]:
        raise invalid("only text is served", "modalities")
    for number, tool in enumerate(asked.tools or ()):
        function = tool.get("function")
        if (
            tool.get("type") != "function"
            or not isinstance(function, dict)
            or not isinstance(function.get("name"), str)
        ):
            raise invalid("a tool is {type: function, function: {name, parameters}}", f"tools[{number}]")


def _check_messages(messages: list[dict[str, Any]]) -> None:
    if not messages:
        raise invalid("messages is empty", "messages")
    for number, message in enumerate(messages):
        where = f"messages[{number}]"
        role = message.get("role")
        if role not in ROLES:
            raise invalid(f"{where}: role is one of {', '.join(ROLES)}, not {str(role)[:40]!r}", f"{where}.role")
        content = message.get("content")
        if content is None:
            if role != "assistant" or not message.get("tool_calls"):
                raise invalid(f"{where}: content is missing", f"{where}.content")
        elif isinstance(content, list):
            for index, part in enumerate(content):
                if not isinstance(part, dict) or part.get("type") != "text" or not isinstance(part.get("text"), str):
                    kind = part.get("type") if isinstance(part, dict) else type(part).__name__
                    raise invalid(f"{where}: only text parts are served, not {str(kind)[:40]!r}", f"{where}.content")
                content[index] = {"type": "text", "text": part["text"]}  # no other key, such as a URL, goes along
        elif not isinstance(content, str):
            raise invalid(f"{where}: content is text, or a list of text parts", f"{where}.content")


def _top_logprobs(asked: ChatBody) -> int | None:
    if not asked.logprobs:
        if asked.top_logprobs:
            raise invalid("top_logprobs needs logprobs: true", "top_logprobs")
        return None
    top = asked.top_logprobs or 0
    if not 0 <= top <= MAX_TOP_LOGPROBS:
        raise invalid(f"top_logprobs must be between 0 and {MAX_TOP_LOGPROBS}", "top_logprobs")
    return top


def _limit(asked: ChatBody) -> int | None:
    old, new = asked.max_tokens, asked.max_completion_tokens
    if old is not None and new is not None and old != new:
        raise invalid(
            f"max_tokens ({old}) and max_completion_tokens ({new}) contradict each other", "max_completion_tokens"
        )
    return new if new is not None else old
