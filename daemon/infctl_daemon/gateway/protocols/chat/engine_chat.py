"""Asks SGLang's own chat layer, through the engine plugin, for all that depends on the model (ADR 16)."""

from dataclasses import replace

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.parsing.tool_formats import LINEAR
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.protocols.chat.request import GRAMMARS, ChatRequest, has_grammar
from infctl_daemon.gateway.protocols.refused_fields import split_guarded
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.size_limits import MAX_SETTINGS_BYTES, MIB, check_at_most, check_bytes
from infctl_daemon.gateway.request.validation import strings_of
from infctl_engine.protocol import Rendered, RenderRequest

# The sampling parameters that the chat layer reads or changes.
_SENT_PARAMS = ("stop", "stop_token_ids", "regex", "ebnf", "skip_special_tokens", "no_stop_trim", "custom_params")
# It only copies these from a request, so its values are defaults. All others replace the client's.
_COPIED_PARAMS = frozenset({"n", "max_new_tokens", "min_new_tokens", "ignore_eos", "temperature", "top_p", "top_k",
                            "min_p", "presence_penalty", "frequency_penalty", "repetition_penalty"})  # fmt: skip


def render_request(chat: ChatRequest, record: EndpointRecord) -> RenderRequest:
    sampling = chat.generation.sampling
    body = {
        **chat.other,
        **chat.rendering,
        **{name: sampling[name] for name in _SENT_PARAMS if name in sampling},
        "input_ids": chat.input_ids,
        "parallel_tool_calls": not chat.parsing.single,
        "separate_reasoning": chat.separate_reasoning,
        "stream_reasoning": chat.parsing.stream_reasoning,
    }
    return RenderRequest(body, parse_calls=_engine_parses_calls(chat, record), whole=not chat.stream)


def _engine_parses_calls(chat: ChatRequest, record: EndpointRecord) -> bool:
    if chat.parsing.forced and record.tool_call_parser == "deepseekv31":
        return True  # its grammar leaves out the opening, so only SGLang's streaming parser finds the call
    return bool(record.tool_call_parser) and record.tool_call_parser not in LINEAR


def engine_batch(chat: ChatRequest, rendered: Rendered, record: EndpointRecord) -> RequestBatch:
    """Build the batch for a chat that the plugin has rendered. Raises ClientError."""
    generation = chat.generation_for(rendered.input_ids, record)
    engine_sampling = {name: value for name, value in rendered.sampling_params.items() if name not in _COPIED_PARAMS}
    has_own_grammar = has_grammar(generation.sampling)
    if "response_format" in chat.rendering:
        generation.sampling.pop("json_schema", None)  # the chat layer may have put it into another grammar
    elif has_own_grammar:  # as in SGLang, it wins over that of the tools
        engine_sampling = {name: value for name, value in engine_sampling.items() if not name.startswith(GRAMMARS)}
    for name in GRAMMARS:
        check_at_most(len(engine_sampling.get(name, "").encode()), MIB, "bytes", name)
    if chat.n > 1:  # each choice sends its own copy
        size = len(rendered.parser_state) + sum(len(engine_sampling.get(name, "")) for name in GRAMMARS)
        check_at_most(chat.n * size, MAX_SETTINGS_BYTES, "bytes of tools and grammars across all choices", "n")
    generation.sampling |= engine_sampling
    generation.parser_state = rendered.parser_state
    if rendered.ignored is not None:
        fields, guarded = split_guarded(rendered.fields)
        check_bytes(fields, MAX_SETTINGS_BYTES // chat.n, "body")
        generation.extra = fields | generation.extra
        unread = [name for name in chat.other if name in rendered.ignored]
        chat = replace(chat, other={}, ignored=chat.ignored + unread + guarded)
    if rendered.require_reasoning:
        generation.extra = {**generation.extra, "require_reasoning": True}
    enforces_tools = has_grammar(engine_sampling) and not has_own_grammar
    batch = chat.batch(generation, _parser_options(chat, rendered, record), enforces_tools=enforces_tools)
    client_stops = strings_of(chat.generation.sampling.get("stop"))
    batch.model_stops = [stop for stop in strings_of(engine_sampling.get("stop")) if stop not in client_stops]
    return batch


def _parser_options(chat: ChatRequest, rendered: Rendered, record: EndpointRecord) -> ParserOptions | None:
    options = chat.parsing
    has_calls = bool(options.tools) and bool(record.tool_call_parser or options.forced)
    if not has_calls and not rendered.parser_state:
        return None
    return replace(
        options,
        calls=record.tool_call_parser,
        tools=[{"function": {"name": tool["function"]["name"]}} for tool in options.tools],
        forced=options.forced and "json_schema" in rendered.sampling_params,
        opened=rendered.require_reasoning and not chat.separate_reasoning,
        engine_calls=has_calls and _engine_parses_calls(chat, record),
        reasoning_end=rendered.reasoning_end,
    )
