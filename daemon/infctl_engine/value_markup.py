"""Hides markup inside the values of tool calls from SGLang's parsers, which would end the value there (ADR 16).

These formats have no escapes, so the context decides: a closing tag ends a value only if the call's next tag follows,
and a whole call inside a value is an example. Any other tag loses its `<` to a Unicode noncharacter until it is parsed.

Invariants: the result does not depend on the steps. Only what may be such a tag, and the next tag, are held back.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from infctl_engine.protocol import Delta

LONGEST_MARKUP = 400  # characters from a call's opening to its first value, or from one tag to the next
_HIDDEN = "\ufdd0"
_BRACKET = re.compile("[<>]")
_THINK = "<think>"
_THINK_END = "</think>"


@dataclass(frozen=True)
class _Format:
    opening: str  # how a call's outermost tag begins
    closing: str
    name: str  # a pattern for what comes between the opening and the first key
    key: str  # a pattern for what precedes a value
    endings: dict[str, tuple[str, ...]]  # the tags that end a value, with those of which one must follow
    other_tags: tuple[str, ...]
    next_key: str = ""  # at the start of a line it ends a value, because models forget the closing tag
    hides_every_bracket: bool = False  # its parser drops a value that has any `<`


def _function(call: str) -> _Format:
    closing = f"</{call}>"
    return _Format(
        f"<{call}>",
        closing,
        r"<function=[^<>]+>",
        r"<parameter=[^<>]+>",
        {"</parameter>": ("<parameter=", "</parameter>", "</function>", closing), "</function>": (closing,)},
        ("<function=", "<parameter="),
        next_key="<parameter=",
    )


def _key_value(call: str, word: str = "arg") -> _Format:
    closing = f"</{call}>"
    key = f"{word}_key"
    value = f"{word}_value"
    return _Format(
        f"<{call}>",
        closing,
        r"[\w.-]+(?:<tool_sep>)?",
        rf"<{key}>[^<>]+</{key}>\s*<{value}>",
        {f"</{value}>": (f"<{key}>", closing)},
        (f"<{key}>", f"</{key}>", f"<{value}>", f"<</{value}>"),  # after the last, a stream misses the closing tag
    )


def _invoke(call: str) -> _Format:
    closing = f"</{call}>"
    return _Format(
        f"<{call}>",
        closing,
        r'<invoke name="[^<>]+>',
        r'<parameter name="[^<>]+>',
        {"</parameter>": ("<parameter name=", "</invoke>", closing)},
        ("<invoke name=", "</invoke>", "<parameter name="),
    )


def _named(call: str, parameter: str) -> _Format:
    """The outermost tag has the tool's name."""
    closing = f"</{call}>"
    key = f"<{parameter} name="
    return _Format(f"<{call} name=", closing, r"[^<>]+>", rf"{key}[^<>]+>", {f"</{parameter}>": (key, closing)}, (key,))


_FORMATS = {
    **dict.fromkeys(
        ("qwen3_coder", "qwen4", "granite_toolcall_parser", "mimo", "nanbeige", "step3p5", "step5"),
        _function("tool_call"),
    ),
    "zyphra_xml": _function("zyphra_tool_call"),
    **dict.fromkeys(
        ("glm", "glm45", "glm47", "flint", "hunyuan", "ling3", "poolside_v1", "spark25"), _key_value("tool_call")
    ),
    "iquest_q1": _key_value("iquest_tool_call"),
    "xing4_0": _key_value("tool_call", "param"),
    "minimax-m2": _invoke("minimax:tool_call"),
    "dots": _invoke("dots_function_call"),
    "ernie55": _invoke("ernie:tool_call"),
    "minicpm5": _named("function", "param"),
    "step3": replace(_named("steptml:invoke", "steptml:parameter"), hides_every_bracket=True),
}


class ValueMarkup:
    """Follows one output, with its reasoning. It changes nothing for a parser whose format it does not know."""

    def __init__(self, parser: str, *, is_reasoning: bool) -> None:
        self._format = _FORMATS.get(parser)
        self._is_reasoning = is_reasoning
        self._passed = ""  # the end of the output before `_held`
        self._held = ""
        self._is_in_call = self._is_in_value = self._is_in_example = self._has_hidden = False

    def hide(self, text: str, *, is_last: bool) -> str:
        """Return the next text for the parsers."""
        if self._format is None:
            return text
        text = self._held + text
        self._held = ""
        pieces = []
        start = 0
        for bracket in _BRACKET.finditer(text):
            position = bracket.start()
            pieces.append(self._pass(text[start:position]))
            start = position + 1
            if bracket[0] == ">":
                pieces.append(self._pass(">"))
                self._follow_tag(self._format)
                continue
            rest = text[position : position + LONGEST_MARKUP]
            is_data = self._is_in_value and self._is_data(self._format, rest, is_last or len(rest) == LONGEST_MARKUP)
            if is_data is None:
                self._held = rest
                return "".join(pieces)
            self._has_hidden |= is_data
            self._pass("<")
            pieces.append(_HIDDEN if is_data else "<")
        return "".join(pieces) + self._pass(text[start:])

    def reveal(self, deltas: list[Delta]) -> list[Delta]:
        """Return what the parsers have found, with the tags as the model wrote them."""
        return [(kind, text.replace(_HIDDEN, "<")) for kind, text in deltas] if self._has_hidden else deltas

    def _pass(self, text: str) -> str:
        self._passed = (self._passed + text)[-LONGEST_MARKUP:]
        return text

    def _follow_tag(self, form: _Format) -> None:
        """Note what begins or ends with the tag that has just been passed."""
        passed = self._passed
        if self._is_reasoning and passed.endswith(_THINK_END):  # a draft of a call need not end
            self._is_reasoning = self._is_in_call = self._is_in_value = self._is_in_example = False
        elif passed.endswith(_THINK):
            self._is_reasoning |= not self._is_in_value
        elif passed.endswith(form.closing):
            self._is_in_call = self._is_in_value
            self._is_in_example = False
        elif opening := re.search(rf"(`?){form.opening}\s*{form.name}\s*{form.key}\Z", passed):
            self._is_in_example = self._is_in_value
            self._is_in_call = self._is_in_value = self._is_in_value or not opening[1]
        elif self._is_in_call and re.search(rf"{form.key}\Z", passed):
            self._is_in_value = True

    def _is_data(self, form: _Format, rest: str, is_all: bool) -> bool | None:
        """Tell whether `rest` begins with a tag that belongs to the value, or None if more text must tell."""
        tags = (*form.endings, *form.other_tags, form.opening, form.closing)
        tags += () if self._is_reasoning else (_THINK, _THINK_END)
        tag = next(filter(rest.startswith, tags), None)
        if tag is None:
            return None if not is_all and any(tag.startswith(rest) for tag in tags) else form.hides_every_bracket
        if self._is_in_example:
            return True
        following = rest[len(tag) :].lstrip()
        next_tags = form.endings.get(tag, ())
        may_follow = any(next_tag.startswith(following) for next_tag in next_tags)
        if not following.startswith(next_tags) and may_follow and not is_all:
            return None
        is_next_key = (
            tag == form.next_key and self._passed.endswith("\n") and not re.search(rf"{form.name}\s*\Z", self._passed)
        )
        self._is_in_value = not (following.startswith(next_tags) or may_follow or is_next_key)
        return self._is_in_value
