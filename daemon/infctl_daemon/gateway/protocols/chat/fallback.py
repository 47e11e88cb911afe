"""Sets up a chat for groups that lack the engine plugin's chat layer, from the names of their parsers.

Parsers, ours or the client's, need their delimiters in the text, even when these are special tokens. A grammar must not
apply until a reasoning model has finished reasoning.
"""

from dataclasses import replace
from typing import Any

import msgspec

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.parsing.reasoning import FORMATS, opened_by, reasoning_format, reasons_first
from infctl.domain.parsing.strict_calls import structural_tag, syntax_of
from infctl.domain.parsing.tool_choice import schema_of_calls
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.request import ChatRequest, has_grammar
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import check_settings

PROMPT_END_TOKENS = 32  # trailing prompt tokens that show whether the template opened a reasoning block


def fallback_batch(chat: ChatRequest, ids: list[int], served: ServedVariant) -> RequestBatch:
    """Build the batch for a prompt from `/tokenize`. Raises ClientError."""
    generation = chat.generation_for(ids, served.record)
    grammar = _tool_grammar(chat, served)
    if grammar:
        generation.sampling |= grammar
        check_settings([generation], chat.n)
    return chat.batch(generation, _parser_options(chat, generation, ids, served), enforces_tools=bool(grammar))


def _tool_grammar(chat: ChatRequest, served: ServedVariant) -> dict[str, str]:
    """Return the sampling parameter for forced or strict calls, if there is one. Raises ClientError."""
    options = chat.parsing
    if options.forced:
        try:
            schema = schema_of_calls(options.tools, several=not options.single)
        except ValueError as error:
            raise invalid(str(error), "tools") from None
        return {"json_schema": msgspec.json.encode(schema).decode()}
    is_strict = any(tool["function"].get("strict") for tool in options.tools)
    if not is_strict or has_grammar(chat.generation.sampling):  # as in SGLang, the client's grammar wins
        return {}
    syntax = syntax_of(served.record.tool_call_parser, args_token=served.tokenizer.token_to_id("[ARGS]") is not None)
    if syntax is None:
        return {}
    return {"structural_tag": msgspec.json.encode(structural_tag(syntax, options.tools)).decode()}


def _parser_options(
    chat: ChatRequest, generation: GenerationRequest, ids: list[int], served: ServedVariant
) -> ParserOptions | None:
    """Return the parser options, or None for plain text. Adjusts `generation` to what the parsers need."""
    options = chat.parsing
    reasoning = served.record.reasoning_parser
    calls = served.record.tool_call_parser if options.tools else ""
    opened = False
    known_format = FORMATS.get(reasoning)
    if reasoning:
        prompt = str(served.tokenizer.decode(ids[-PROMPT_END_TOKENS:], skip_special_tokens=False))
        continued = _assistant_prefix(chat.rendering)
        opened = opened_by(reasoning_format(reasoning), prompt, continued)
        if has_grammar(generation.sampling) and reasons_first(
            reasoning, prompt, continued, _template_arguments(chat.rendering)
        ):
            generation.extra = {**generation.extra, "require_reasoning": True}
    if options.tools or (reasoning and (known_format is None or known_format.special)):
        generation.sampling["skip_special_tokens"] = False
    inline = ""
    if not chat.separate_reasoning:
        inline = reasoning if known_format else ""
        reasoning = ""
    if not (reasoning or inline or calls or options.forced):
        return None
    return replace(options, reasoning=reasoning, calls=calls, opened=opened, inline=inline)


def _template_arguments(rendering: dict[str, Any]) -> dict[str, Any]:
    """Return the chat template's arguments, with the two that SGLang derives from the request's reasoning fields."""
    thinking = rendering.get("thinking")
    reasoning = rendering.get("reasoning")
    reasoning = reasoning if isinstance(reasoning, dict) else {}
    efforts = (
        thinking.get("effort") if isinstance(thinking, dict) else None,
        reasoning.get("effort"),
        reasoning.get("reasoning_effort"),
        rendering.get("reasoning_effort"),
    )
    wants_thinking = True if reasoning.get("enabled") or reasoning.get("enable") else None
    effort = next((field for field in efforts if field is not None), None)
    if effort is not None:
        wants_thinking = effort not in ("none", "off", "no_think")
    if isinstance(thinking, dict) and (thinking.get("type") or wants_thinking is None):
        wants_thinking = thinking.get("type") != "disabled"
    return {
        "thinking": wants_thinking,
        "enable_thinking": wants_thinking,
        **(rendering.get("chat_template_kwargs") or {}),
    }


def _assistant_prefix(rendering: dict[str, Any]) -> str:
    """Return the client's prefix of the assistant message (`continue_final_message`), or ""."""
    content = rendering["messages"][-1].get("content") if rendering.get("continue_final_message") else ""
    return content if isinstance(content, str) else ""
