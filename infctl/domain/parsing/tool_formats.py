"""Tool-call formats, named as in SGLang's `--tool-call-parser`.

A format has a syntax here only if tests/parity/test_untidy_output.py shows that its streams agree with SGLang's parser
for whole texts. For the others the table may give the opening marker, so that preceding text can still be streamed.
"""

import hashlib
import re
from dataclasses import dataclass, replace

from infctl.domain.tools.key import ToolKey

SPACE = r"[ \t\r\n]*"  # JSON allows no other


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactSyntax:
    """Regular expressions for the markup of well-formed calls, in its order. More text must not change a match.

    `name` has the tool's name as its group. SGLang takes the text `marker` for markup even inside a string.
    """

    beginning: str = ""
    name: str
    before_arguments: str = ""
    after_arguments: str = ""
    separator: str = SPACE
    ending: str = SPACE
    marker: str = ""


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """Calls can follow `opening`, or one of `bare_openings` at the very start. Those in one of `syntaxes` stream."""

    opening: str = ""
    syntaxes: tuple[ExactSyntax, ...] = ()
    bare_openings: tuple[str, ...] = ()


_NAME = r"([\w.-]+)"


def _json_object(opening: str = "", closing: str = "") -> ExactSyntax:
    return ExactSyntax(
        name=SPACE.join((opening, r"\{", '"name"', ":", r'"([^"\\]+)"')),
        before_arguments=SPACE.join(("", ",", '"(?:arguments|parameters)"', ":")),
        after_arguments=SPACE + r"\}" + (SPACE + closing if closing else ""),
        marker=closing,
    )


def _tagged(opening: str, closing: str) -> ToolFormat:
    return ToolFormat(opening, (_json_object(opening, closing),))


def _deepseek(name: str, after_arguments: str) -> ToolFormat:
    opening = "<｜tool▁calls▁begin｜>"
    syntax = ExactSyntax(
        beginning=opening + SPACE,
        name="<｜tool▁call▁begin｜>" + name,
        after_arguments=f"{SPACE}{after_arguments}<｜tool▁call▁end｜>",
        separator=f"{SPACE}(?:<｜tool▁calls▁end｜>{SPACE}{opening})?",  # a grammar gives each call its own section
        ending=f"{SPACE}(?:<｜tool▁calls▁end｜>{SPACE})?",
        marker="<｜tool▁",
    )
    return ToolFormat(syntax.marker, (syntax,))  # SGLang also reads calls that precede their section


_LIST = replace(
    _json_object(), beginning=r"\[", after_arguments=rf"{SPACE}\}}{SPACE}(?=[,\]])", separator=",", ending=r"\]" + SPACE
)
_MISTRAL_LIST = replace(_LIST, beginning=r"\[TOOL_CALLS\] \[")
_MISTRAL = ExactSyntax(name=rf"\[TOOL_CALLS\]{SPACE}{_NAME}\[ARGS\]", marker="[TOOL_CALLS")
_LLAMA = replace(
    _json_object(),
    beginning=r"(?:<\|python_tag\|>)?",
    name=rf'\{{"name": ?"{_NAME}"',
    separator="; ?",
    marker="<|python_tag|>",
)
_KIMI = ExactSyntax(
    beginning=r"<\|tool_calls_section_begin\|>" + SPACE,
    name=SPACE.join((r"<\|tool_call_begin\|>", rf"functions\.{_NAME}:\d+", r"<\|tool_call_argument_begin\|>")),
    after_arguments=SPACE + r"<\|tool_call_end\|>",
    ending=rf"{SPACE}(?:<\|tool_calls_section_end\|>{SPACE})?",
    marker="<|tool_call",
)

FORCED = ToolFormat(syntaxes=(_LIST,), bare_openings=("[", "{"))
"""A bare list of calls, as the `tool_choice` grammar produces it."""

UNKNOWN = ToolFormat(bare_openings=("",))
"""Any text may be a call."""

STREAMED_FORMATS = {
    "qwen": _tagged("<tool_call>\n", "\n</tool_call>"),
    "hermes": _tagged("<tool_call>", "</tool_call>"),
    "llama3": ToolFormat("<|python_tag|>", (_LLAMA,), bare_openings=("{",)),
    "mistral": ToolFormat("[TOOL_CALLS", (_MISTRAL, _MISTRAL_LIST)),
    "deepseekv3": _deepseek(f"function<｜tool▁sep｜>{_NAME}\n```json\n", "\n```"),
    "deepseekv31": _deepseek(f"{_NAME}<｜tool▁sep｜>", ""),
    "kimi_k2": ToolFormat(_KIMI.marker, (_KIMI,)),
}
LINEAR = frozenset({"qwen", "qwen25", "hermes", "mistral", "deepseekv3", "deepseekv31"})
"""The formats that gateways stream even with the engine plugin: SGLang's parser reads a call again for each token.

So does that of `llama3`, but it also streams calls in single quotes, which ours does not.
"""

_GLM_PARSERS = ("glm47", "flint")
_OPENINGS = {
    "<tool_call>": ("qwen3_coder", "qwen4", "glm", "glm45", "glm47", "flint", "mimo", "nanbeige", "step3p5"),
    "<iquest_tool_call>": ("iquest_q1",),
    "<minimax:tool_call>": ("minimax-m2",),
    "<｜tool_calls_begin｜>": ("step3",),
    "<|tool_call_start|>": ("lfm2",),
}
_ENGINE_FORMATS = {name: ToolFormat(opening) for opening, names in _OPENINGS.items() for name in names}
_CALL_TAG = re.compile(r"<function=|<(?:\w+:)?invoke name=")
_END_TAG = re.compile(r"</function>|</(?:\w+:)?(?:invoke|tool_call)>")


def has_unfinished_call(text: str, count: int) -> bool:
    """Tell whether the last of the `count` calls that a parser has found in the text lacks its closing tags."""
    _, *calls = _CALL_TAG.split(text)
    return 0 < count == len(calls) and not _END_TAG.search(calls[-1])


def current_name(parser: str) -> str:
    """Return the name of a parser that every supported SGLang accepts: 1.0 removed two old ones."""
    return {"qwen25": "qwen", "glm45": "glm"}.get(parser, parser)


def remote_name(parser: str) -> str:
    """Return the parser to ask a worker for. `/parse_function_call` crashes with three, whose formats others read."""
    return {**dict.fromkeys(_GLM_PARSERS, "ling3"), "qwen4": "qwen3_coder"}.get(parser) or current_name(parser)


def format_of(parser: str) -> ToolFormat:
    """Return the format of an SGLang parser."""
    return STREAMED_FORMATS.get(current_name(parser)) or _ENGINE_FORMATS.get(parser, UNKNOWN)


def call_id(parser: str, stream: str, number: int, name: str, earlier: int) -> str:
    """Return a deterministic id for a stream's call `number` (from 0).

    Kimi's template needs the name and a count that includes the `earlier` calls; Mistral's needs nine alphanumerics.
    """
    if parser == "kimi_k2":
        return f"functions.{name}:{earlier + number}"
    if parser == "mistral":
        return hashlib.sha256(f"{stream}:{number}".encode()).hexdigest()[:9]
    return str(ToolKey(stream, number))
