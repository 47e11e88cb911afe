"""Parses tool calls from streamed output.

The result does not depend on chunking, so a migrated or re-read stream yields the same calls. As in SGLang, calls of
unknown tools are dropped and truncated calls are emitted as far as they go. Whitespace before a call is dropped.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from functools import cache

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.partial_json import CallObject, JsonValue
from infctl.domain.parsing.tool_formats import ToolFormat

LONGEST_NAME = 200
_NAME = re.compile(r"(?:functions\.)?(.*?)(?::\d+)?", re.DOTALL)  # Kimi appends a call counter to the name


@cache
def _marker_pattern(form: ToolFormat) -> re.Pattern[str] | None:
    marks = form.openings + form.fillers
    return re.compile("|".join(map(re.escape, marks))) if marks else None


def overlap(text: str, mark: str) -> int:
    """Return how many characters at the end of `text` could be the start of `mark`."""
    for size in range(min(len(mark) - 1, len(text)), 0, -1):
        if text.endswith(mark[:size]):
            return size
    return 0


class ToolCallParser:
    """Parses content without reasoning; `names` are the available tools.

    `deferred` collects the text that only the engine can parse, from the first opening marker.
    """

    __slots__ = (
        "_form",
        "_gap",
        "_in_array",
        "_is_emitted",
        "_names",
        "_object",
        "_state",
        "_text",
        "_unmarked",
        "_value",
        "count",
        "deferred",
    )

    def __init__(self, form: ToolFormat, names: Container[str]) -> None:
        self.count = 0  # calls started
        self.deferred = ""
        self._form = form
        self._names = names
        self._text = ""  # not parsed yet
        self._gap = ""  # text before a possible call, emitted if it is not one
        self._in_array = False
        self._unmarked = False  # a call without an opening marker
        self._object = CallObject()
        self._is_emitted = False  # whether the current call has been emitted
        self._value = JsonValue()
        self._state: Callable[[list[Delta]], bool] = self._at_start if form.is_local else self._in_text
        if not form.openings and not form.is_local:
            self._state = self._defer

    def feed(self, text: str, out: list[Delta]) -> None:
        self._text += text
        while self._text and self._state(out):
            pass

    def finish(self, out: list[Delta]) -> None:
        """Flush at the end: an incomplete call opening is content, unless calls preceded it."""
        if self._state == self._in_object and self._unmarked and not self._is_emitted:
            out.append(("text", self._gap))
        elif self._state in (self._in_text, self._at_start) and not self.count:
            out.append(("text", self._text))
        self._text = self._gap = ""

    # states: each consumes from `_text` and returns whether parsing can continue
    def _at_start(self, out: list[Delta]) -> bool:
        """Handle the first character: some models start a call without a marker."""
        self._unmarked = self._form.bare and self._text[0] in "{["
        self._state = self._at_call if self._unmarked else self._in_text
        return True

    def _in_text(self, out: list[Delta]) -> bool:
        text = self._text
        marks = _marker_pattern(self._form)
        match = marks.search(text) if marks else None
        if match is None:
            keep = max((overlap(text, mark) for mark in self._form.openings + self._form.fillers), default=0)
            content = text[: len(text) - keep].rstrip()
            out.append(("text", content))
            self._text = text[len(content) :]
            return False
        content = text[: match.start()].rstrip()
        out.append(("text", content))
        if match[0] in self._form.openings:
            self._gap = text[len(content) : match.end()]
            self._unmarked = False
            self._state = self._at_call if self._form.is_local else self._defer
            if not self._form.is_local:
                self._text = text[match.start() :]
                return True
        self._text = text[match.end() :]
        return True

    def _defer(self, out: list[Delta]) -> bool:
        self.deferred += self._text
        self._text = ""
        return False

    def _at_call(self, out: list[Delta]) -> bool:
        """Parse the start of a call."""
        text = self._text.lstrip()
        form = self._form
        if not text:
            return False
        if form.separator == "," and text[0] in "[]":
            self._in_array = text[0] == "["
            self._gap += self._text[: len(self._text) - len(text) + 1]
            self._text = text[1:]
            if not self._in_array:
                self._state = self._in_text
            return True
        if text[0] == "{":
            self._gap += self._text[: len(self._text) - len(text)]
            self._text = text
            self._object = CallObject()
            self._is_emitted = False
            self._state = self._in_object
            return True
        end = text.find(form.after_name) if form.after_name else -1
        if 0 <= end <= LONGEST_NAME:
            self._start_named_call(text[:end].rpartition(form.before_name or "\0")[2].strip(), out)
            self._text = text[end + len(form.after_name) :]
            return True
        if form.after_name and end < 0 and len(text) < LONGEST_NAME + len(form.after_name):
            return False
        return self._abandon_call(out)

    def _abandon_call(self, out: list[Delta]) -> bool:
        out.append(("text", self._gap))
        self._gap = ""
        self._state = self._in_text
        return True

    def _start_named_call(self, raw_name: str, out: list[Delta]) -> None:
        """Handle a name that precedes its arguments."""
        match = _NAME.fullmatch(raw_name)
        name = raw_name if raw_name in self._names or match is None else match[1]
        self._is_emitted = self._form.any_name or name in self._names
        if self._is_emitted:
            self._emit_call(name, out)
        self._value = JsonValue()
        self._state = self._before_value

    def _emit_call(self, name: str, out: list[Delta]) -> None:
        out.append(("call", name))
        self.count += 1

    def _before_value(self, out: list[Delta]) -> bool:
        self._text = self._text.lstrip()
        if self._text:
            self._state = self._in_value
        return True

    def _in_value(self, out: list[Delta]) -> bool:
        value = self._value
        held = self._value.held
        end = value.take(self._text, 0)
        arguments = held + self._text[:end]
        if self._is_emitted:
            out.append(("arguments", arguments[: len(arguments) - len(value.held)]))
        self._text = self._text[end:]
        return value.done and self._end_call()

    def _in_object(self, out: list[Delta]) -> bool:
        call = self._object
        end = call.take(self._text, 0)
        if self._unmarked and not self._is_emitted:
            self._gap += self._text[:end]
        self._text = self._text[end:]
        if not self._is_emitted and call.name in self._names and not (self._unmarked and call.other):
            self._is_emitted = True
            self._emit_call(str(call.name), out)
        if self._is_emitted:
            if arguments := call.arguments():
                out.append(("arguments", arguments))
        elif self._unmarked and (call.done or call.other or call.name is not None):
            return self._abandon_call(out)
        return call.done and self._end_call()

    def _end_call(self) -> bool:
        self._gap = ""
        self._state = self._at_separator if self._in_array or self._form.separator == ";" else self._in_text
        return True

    def _at_separator(self, out: list[Delta]) -> bool:
        """Parse the separator between calls in a list."""
        text = self._text.lstrip()
        if not text:
            return False
        if text[0] == self._form.separator:
            self._text = text[1:]
            self._state = self._at_call
        elif text[0] == "]" and self._in_array:
            self._text = text[1:]
            self._state = self._in_text
            self._in_array = False
        else:
            self._state = self._in_text
        return True
