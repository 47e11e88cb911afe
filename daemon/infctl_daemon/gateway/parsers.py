"""Which parsers read a chat's answer: those its group was started with, as far as the client wants them.

The text must hold the marks they look for, also where these are special tokens; and a grammar must wait until a model
that thinks has done so.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from infctl.domain.answer_text import Parsing
from infctl.domain.thinking import FORMATS, opened_by, reasons_first

if TYPE_CHECKING:
    from tokenizers import Tokenizer

    from infctl.store.records import EndpointRecord
    from infctl_daemon.gateway.asked import Asked
    from infctl_daemon.gateway.body_chat import ChatAsked

PROMPT_END = 32  # ids that show whether a template opened the thinking
_GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")


def parse_as(
    chat: ChatAsked, answer: Asked, ids: list[int], record: EndpointRecord, tokenizer: Tokenizer
) -> Parsing | None:
    """None where the text is shown as it comes. Changes what `answer` asks of the engine where its reader needs it."""
    reasoning = record.reasoning_parser
    asked = chat.parsing
    calls = record.tool_call_parser if asked.tools else ""
    opened = False
    form = FORMATS.get(reasoning)
    if reasoning:
        prompt = str(tokenizer.decode(ids[-PROMPT_END:], skip_special_tokens=False))
        continued = _continued(chat)
        opened = form is not None and opened_by(form, prompt, continued)
        constrained = any(answer.sampling.get(name) for name in _GRAMMARS)
        if constrained and reasons_first(reasoning, prompt, continued, _switches(chat.rendering)):
            answer.extra = {**answer.extra, "require_reasoning": True}
    if not chat.separate_reasoning:
        reasoning = ""
    if not (reasoning or calls or asked.forced):
        return None
    if calls or (reasoning and (form is None or form.special)):
        answer.sampling["skip_special_tokens"] = False
    return replace(asked, reasoning=reasoning, calls=calls, opened=opened)


def _switches(rendering: dict[str, Any]) -> dict[str, Any]:
    """Return the chat template's arguments, with the two that SGLang derives from `thinking` or `reasoning_effort`."""
    effort, thinking = rendering.get("reasoning_effort"), rendering.get("thinking")
    wanted = None if effort is None else effort not in ("none", "off", "no_think")
    if isinstance(thinking, dict) and (thinking.get("type") or wanted is None):
        wanted = thinking.get("type") != "disabled"
    return {"thinking": wanted, "enable_thinking": wanted, **(rendering.get("chat_template_kwargs") or {})}


def _continued(chat: ChatAsked) -> str:
    """The beginning of the answer, where the client wrote one."""
    content = chat.rendering["messages"][-1].get("content") if chat.rendering.get("continue_final_message") else ""
    return content if isinstance(content, str) else ""
