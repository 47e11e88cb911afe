"""How models write their calls of tools, by the names of SGLang's parsers (`--tool-call-parser`).

Three ways to write one call: an object with name and arguments, a name before the arguments, or something that only
the engine's parser reads. Of the last kind the table knows at least where a call begins, so that the text before it
need not wait.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """`openings` begin a call, `fillers` stand around calls and mean nothing.

    `after_name` ends a name that stands before its arguments, `before_name` what may precede it; `separator` stands
    between objects; `bare`: an answer that begins with an object may be a call; `any_name`: calls of tools that nobody
    offered are told, too (SGLang checks them in the other formats). `ours` is false where an engine must
    read what follows an opening (where there is none: the whole text).
    """

    openings: tuple[str, ...] = ()
    fillers: tuple[str, ...] = ()
    after_name: str = ""
    before_name: str = ""
    separator: str = ""
    bare: bool = False
    any_name: bool = False
    ours: bool = True


FORCED = ToolFormat(separator=",", bare=True)
"""A list of calls and nothing else, as the grammar of a forced call makes it."""

_TAGGED = ToolFormat(("<tool_call>",), ("</tool_call>",))
_DEEPSEEK = ("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>", "<｜tool▁call▁end｜>")

_OURS = {
    "qwen": _TAGGED,
    "qwen25": _TAGGED,
    "hermes": _TAGGED,
    "llama3": ToolFormat(("<|python_tag|>",), separator=";", bare=True),
    "mistral": ToolFormat(("[TOOL_CALLS]",), after_name="[ARGS]", separator=","),
    "deepseekv3": ToolFormat(
        ("<｜tool▁call▁begin｜>",),
        ("```<｜tool▁call▁end｜>", *_DEEPSEEK),
        after_name="\n```json\n",
        before_name="<｜tool▁sep｜>",
    ),
    "deepseekv31": ToolFormat(("<｜tool▁call▁begin｜>",), _DEEPSEEK, after_name="<｜tool▁sep｜>"),
    "kimi_k2": ToolFormat(
        ("<|tool_call_begin|>",),
        ("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>", "<|tool_call_end|>"),
        after_name="<|tool_call_argument_begin|>",
        any_name=True,
    ),
}
_OPENINGS = {
    "<tool_call>": ("qwen3_coder", "glm", "glm45", "glm47", "mimo", "nanbeige", "step3p5"),
    "<minimax:tool_call>": ("minimax-m2",),
    "<｜tool_calls_begin｜>": ("step3",),
    "<|tool_call_start|>": ("lfm2",),
}
_THEIRS = {name: ToolFormat((opening,), ours=False) for opening, names in _OPENINGS.items() for name in names}


def current_name(parser: str) -> str:
    """Return the name of a parser that every supported SGLang accepts: 1.0 removed two old ones."""
    return {"qwen25": "qwen", "glm45": "glm"}.get(parser, parser)


def format_of(parser: str) -> ToolFormat:
    """The format that a parser of SGLang reads."""
    return _OURS.get(parser) or _THEIRS.get(parser) or ToolFormat(ours=False)


def call_id(parser: str, stream: str, number: int, name: str, earlier: int) -> str:
    """The id of a stream's call `number` (from 0): the same on every worker and at every reading.

    Two templates read more into it: Kimi's wants the name and the count over the whole chat (`earlier` calls stand in
    its messages), Mistral's wants nine letters and digits.
    """
    if parser == "kimi_k2":
        return f"functions.{name}:{earlier + number}"
    if parser == "mistral":
        return hashlib.sha256(f"{stream}:{number}".encode()).hexdigest()[:9]
    return f"call_{stream}_{number}"
