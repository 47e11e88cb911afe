"""Tool-call formats, named as in SGLang's `--tool-call-parser`.

A call is a JSON object with name and arguments, a name followed by arguments, or something that only the engine can
parse. For the last kind the table may give the opening marker, so that preceding text can still be streamed.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from infctl.domain.tools.key import ToolKey


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """`openings` start a call; `fillers` surround calls and are dropped; `separator` is between objects.

    `before_name` and `after_name` delimit a name that precedes its arguments. `bare`: output that starts with an object
    may be a call. `any_name`: emit calls of unknown tools too, as SGLang does for this format. If not `is_local`, the
    engine must parse everything after an opening, or the whole text if there are no openings.
    """

    openings: tuple[str, ...] = ()
    fillers: tuple[str, ...] = ()
    after_name: str = ""
    before_name: str = ""
    separator: str = ""
    bare: bool = False
    any_name: bool = False
    is_local: bool = True


FORCED = ToolFormat(separator=",", bare=True)
"""A bare list of calls, as the `tool_choice` grammar produces it."""

_TAGGED = ToolFormat(("<tool_call>",), ("</tool_call>",))
_DEEPSEEK = ("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>", "<｜tool▁call▁end｜>")

_LOCAL_FORMATS = {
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
LINEAR = frozenset({"qwen", "qwen25", "hermes", "mistral", "deepseekv3", "deepseekv31"})
"""The formats that gateways parse even with the engine plugin: SGLang's parser reads a call again for each token.

So does that of `llama3`, but it also reads calls in single quotes, which ours does not.
"""

GLM_PARSERS = ("glm47", "flint")
_OPENINGS = {
    "<tool_call>": ("qwen3_coder", "qwen4", "glm", "glm45", "glm47", "flint", "mimo", "nanbeige", "step3p5"),
    "<iquest_tool_call>": ("iquest_q1",),
    "<minimax:tool_call>": ("minimax-m2",),
    "<｜tool_calls_begin｜>": ("step3",),
    "<|tool_call_start|>": ("lfm2",),
}
_ENGINE_FORMATS = {
    name: ToolFormat((opening,), is_local=False) for opening, names in _OPENINGS.items() for name in names
}


def current_name(parser: str) -> str:
    """Return the name of a parser that every supported SGLang accepts: 1.0 removed two old ones."""
    return {"qwen25": "qwen", "glm45": "glm"}.get(parser, parser)


def remote_name(parser: str) -> str:
    """Return the parser to ask a worker for. `/parse_function_call` crashes with three, whose formats others read."""
    return {**dict.fromkeys(GLM_PARSERS, "ling3"), "qwen4": "qwen3_coder"}.get(parser) or current_name(parser)


def format_of(parser: str) -> ToolFormat:
    """Return the format of an SGLang parser."""
    return _LOCAL_FORMATS.get(parser) or _ENGINE_FORMATS.get(parser) or ToolFormat(is_local=False)


def call_id(parser: str, stream: str, number: int, name: str, earlier: int) -> str:
    """Return a deterministic id for a stream's call `number` (from 0).

    Kimi's template needs the name and a count that includes the `earlier` calls; Mistral's needs nine alphanumerics.
    """
    if parser == "kimi_k2":
        return f"functions.{name}:{earlier + number}"
    if parser == "mistral":
        return hashlib.sha256(f"{stream}:{number}".encode()).hexdigest()[:9]
    return str(ToolKey(stream, number))
