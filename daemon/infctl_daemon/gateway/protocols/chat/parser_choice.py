"""Selects a chat's output parsers: those that the group was started with, unless the request turns them off.

Parsers, ours or the client's, need their delimiters in the text, even when these are special tokens. A grammar must not
apply until a reasoning model has finished reasoning.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tokenizers import Tokenizer

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.parsing.reasoning import FORMATS, opened_by, reasons_first
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.request.generation import GenerationRequest

PROMPT_END = 32  # trailing prompt tokens that show whether the template opened a reasoning block
_GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")


def parse_as(
    options: ParserOptions,
    rendering: dict[str, Any],
    generation: GenerationRequest,
    ids: list[int],
    record: EndpointRecord,
    tokenizer: Tokenizer,
    *,
    separate_reasoning: bool,
) -> ParserOptions | None:
    """Return the parser options, or None for plain text. Adjusts `generation` to what the parsers need."""
    reasoning = record.reasoning_parser
    calls = record.tool_call_parser if options.tools else ""
    opened = False
    form = FORMATS.get(reasoning)
    if reasoning:
        prompt = str(tokenizer.decode(ids[-PROMPT_END:], skip_special_tokens=False))
        continued = _continued(rendering)
        opened = form is not None and opened_by(form, prompt, continued)
        if has_grammar(generation) and reasons_first(reasoning, prompt, continued, _switches(rendering)):
            generation.extra = {**generation.extra, "require_reasoning": True}
    if options.tools or (reasoning and (form is None or form.special)):
        generation.sampling["skip_special_tokens"] = False
    inline = ""
    if not separate_reasoning:
        reasoning, inline = "", reasoning if form else ""
    if not (reasoning or inline or calls or options.forced):
        return None
    return replace(options, reasoning=reasoning, calls=calls, opened=opened, inline=inline)


def has_grammar(generation: GenerationRequest) -> bool:
    return any(generation.sampling.get(name) for name in _GRAMMARS)


def _switches(rendering: dict[str, Any]) -> dict[str, Any]:
    """Return the chat template's arguments, with the two that SGLang derives from the request's reasoning fields."""
    thinking, reasoning = rendering.get("thinking"), rendering.get("reasoning")
    reasoning = reasoning if isinstance(reasoning, dict) else {}
    efforts = (
        thinking.get("effort") if isinstance(thinking, dict) else None,
        reasoning.get("effort"),
        reasoning.get("reasoning_effort"),
        rendering.get("reasoning_effort"),
    )
    wanted = True if reasoning.get("enabled") or reasoning.get("enable") else None
    if (effort := next((one for one in efforts if one is not None), None)) is not None:
        wanted = effort not in ("none", "off", "no_think")
    if isinstance(thinking, dict) and (thinking.get("type") or wanted is None):
        wanted = thinking.get("type") != "disabled"
    return {"thinking": wanted, "enable_thinking": wanted, **(rendering.get("chat_template_kwargs") or {})}


def _continued(rendering: dict[str, Any]) -> str:
    """Return the client's prefix of the assistant message (`continue_final_message`), or ""."""
    content = rendering["messages"][-1].get("content") if rendering.get("continue_final_message") else ""
    return content if isinstance(content, str) else ""
