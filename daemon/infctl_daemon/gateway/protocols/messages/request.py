"""Parses `POST /v1/messages` and its `count_tokens` into a chat.

Other fields are named in `x-infctl-ignored`, among them those that only matter to Anthropic's service.
"""

import dataclasses
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from infctl.domain.request.replay import ANSWER_RESERVE
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.additions import name_of, withhold_tools
from infctl_daemon.gateway.protocols.chat.request import ChatBody, ChatRequest, chat_request
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.hosted_tools import forced_tool_error, ignored_names
from infctl_daemon.gateway.protocols.json_body import LaxDecoder, decode, raw_fields
from infctl_daemon.gateway.protocols.messages.content import Message, Text, chat_messages
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc


class Tool(Struct):
    """A `type` other than `custom` names a tool that Anthropic defines or runs."""

    name: str | None = None
    type: str | None = None
    description: str | None = None
    input_schema: dict[str, Any] | None = None
    strict: bool | None = None
    defer_loading: bool | None = None

    @property
    def is_hosted(self) -> bool:
        return self.type not in (None, "custom")


class ToolChoice(Struct):
    type: Literal["auto", "any", "tool", "none"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class ThinkingConfig(Struct):
    type: Literal["enabled", "adaptive", "disabled"]


class OutputFormat(Struct):
    type: Literal["json_schema"]
    schema: dict[str, Any]


class OutputConfig(Struct):
    effort: Literal["minimal", "low", "medium", "high", "xhigh", "max"] | None = None
    format: OutputFormat | None = None


class CountTokensBody(Struct, kw_only=True):
    """The fields that make up the prompt."""

    model: str | None = None
    messages: list[Message]
    system: str | list[Text] | None = None
    tools: list[Tool] | None = None
    tool_choice: ToolChoice | None = None
    thinking: ThinkingConfig | None = None
    output_config: OutputConfig | None = None
    output_format: OutputFormat | None = None  # the earlier name of `output_config.format`


class MessagesBody(CountTokensBody, kw_only=True):
    max_tokens: Annotated[int, msgspec.Meta(ge=1)]
    stream: bool | None = None
    stop_sequences: list[str] | None = None
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    cache_salt: str | None = None
    recovery: str | None = None


_messages_decoder = LaxDecoder(MessagesBody)
_count_tokens_decoder = LaxDecoder(CountTokensBody)


def read_messages(body: bytes) -> ChatRequest:
    """Parse a body. Raises ClientError."""
    parsed: MessagesBody = _messages_decoder.decode(body)
    chat = replace(
        _chat_body(parsed),
        max_tokens=parsed.max_tokens,
        stream=bool(parsed.stream),
        stop=parsed.stop_sequences,
        temperature=parsed.temperature,
        top_p=parsed.top_p,
        top_k=parsed.top_k,
        cache_salt=parsed.cache_salt,
        recovery=parsed.recovery,
    )
    request = chat_request(chat)
    request.ignored = ignored_names(str(tool.type) for tool in parsed.tools or () if tool.is_hosted)
    request.ignored += _messages_decoder.other_fields(decode(raw_fields, body))
    return request


def read_count_tokens(body: bytes) -> ChatRequest:
    """Parse a body. Raises ClientError."""
    return chat_request(_chat_body(_count_tokens_decoder.decode(body)))


async def render_messages(
    chat: ChatRequest, size: int, served: ServedVariant, rpc: WorkerRpc, pin: str
) -> RequestBatch:
    """Render the chat. A `max_tokens` beyond the context means no limit: agents send one that suits Claude's."""
    unlimited = dataclasses.replace(chat, generation=replace(chat.generation, max_new=None))
    batch = await render_batch(unlimited, size, served, rpc, pin)
    (generation,) = batch.answers
    limit = chat.generation.max_new or 0
    if generation.prompt_tokens + limit + ANSWER_RESERVE <= served.record.context_length:
        generation.max_new = limit
    return batch


def _chat_body(parsed: CountTokensBody) -> ChatBody:
    tools = _translate_tools(parsed.tools or [])
    deferred_names = _list_deferred(parsed.tools or [])
    deferred = {name_of(tool): tool for tool in tools if name_of(tool) in deferred_names}
    messages = chat_messages(parsed.system, parsed.messages, deferred)
    is_named = parsed.tool_choice is not None and parsed.tool_choice.type == "tool"
    tools = withhold_tools(messages, tools, deferred, is_named=is_named)
    chat = ChatBody(model=parsed.model or "", messages=messages, tools=tools or None)
    if messages and (last := messages[-1])["role"] == "assistant" and "tool_calls" not in last:
        chat.continue_final_message = True
    if (choice := parsed.tool_choice) is not None:
        _check_choice(choice, parsed.tools or [])
        if choice.type == "tool":
            chat.tool_choice = {"type": "function", "function": {"name": choice.name}}
        else:
            chat.tool_choice = "required" if choice.type == "any" else choice.type
        chat.parallel_tool_calls = not choice.disable_parallel_tool_use
    if parsed.thinking is not None:
        enabled = parsed.thinking.type != "disabled"
        chat.chat_template_kwargs = {"thinking": enabled, "enable_thinking": enabled}
    config = parsed.output_config or OutputConfig()
    chat.reasoning_effort = "max" if config.effort == "xhigh" else config.effort
    if (output_format := config.format or parsed.output_format) is not None:
        chat.response_format = {
            "type": "json_schema",
            "json_schema": {"name": "response", "schema": output_format.schema},
        }
    return chat


def _check_choice(choice: ToolChoice, tools: list[Tool]) -> None:
    """Raise ClientError if only a hosted tool can satisfy the choice."""
    if choice.type == "tool":
        tools = [tool for tool in tools if tool.name == choice.name]
    if choice.type in ("tool", "any") and tools and all(tool.is_hosted for tool in tools):
        raise forced_tool_error(str(tools[0].type))


def _list_deferred(tools: list[Tool]) -> set[str | None]:
    """Return the names of the tools that the model has to search for. It cannot use Anthropic's own search."""
    has_hosted_search = any(str(tool.type).startswith("tool_search_tool") for tool in tools)
    return set() if has_hosted_search else {tool.name for tool in tools if tool.defer_loading}


def _translate_tools(tools: list[Tool]) -> list[dict[str, Any]]:
    """Return the client's own tools. As in SGLang, the model is not offered Anthropic's. Raises ClientError."""
    functions = []
    for number, tool in enumerate(tools):
        if tool.is_hosted:
            continue
        if not tool.name or tool.input_schema is None:
            raise invalid(f"tools[{number}]: a tool needs a name and an input_schema", f"tools[{number}]")
        description = {} if tool.description is None else {"description": tool.description}
        schema = {**tool.input_schema, "type": tool.input_schema.get("type", "object")}
        function = {"name": tool.name, **description, "parameters": schema, "strict": bool(tool.strict)}
        functions.append({"type": "function", "function": function})
    return functions
