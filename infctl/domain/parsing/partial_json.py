"""Incremental JSON scanning: finds where a value ends and how much of it can be emitted.

The result does not depend on chunking. Escapes are never split, so a client that parses partial output need not retract
anything. Values are not validated.
"""

from __future__ import annotations

import json
import re

_PLAIN = re.compile(r'[^"\\]*')
_HIGH_SURROGATE = re.compile(r"\\u[dD][89abAB]")
_SCALAR = frozenset("+-.0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")


class JsonValue:
    """Scans one value from its first character. `held` is a trailing incomplete escape."""

    __slots__ = ("_depth", "_quoted", "done", "held")

    def __init__(self) -> None:
        self.done = False
        self.held = ""
        self._depth = 0
        self._quoted = False

    @property
    def is_closed(self) -> bool:
        """Whether it has ended properly, and not at a character that JSON does not allow."""
        return self.done and not self._depth

    def take(self, text: str, at: int) -> int:
        """Consume from `text[at]`; return the index after the last character that belongs to the value."""
        size = len(text)
        while at < size and not self.done:
            if not self._quoted:
                at += self._take_outside_string(text[at])
            elif self.held:
                at += self._take_escaped(text[at])
            else:
                match = _PLAIN.match(text, at)
                at = match.end() if match else at
                if at < size:
                    self._quoted = text[at] != '"'
                    self.held = "\\" if self._quoted else ""
                    self.done = not self._quoted and not self._depth
                    at += 1
        return at

    def _take_outside_string(self, char: str) -> bool:
        """Consume a character outside strings; return whether it belongs to the value."""
        if char in "{[":
            self._depth += 1
        elif char == '"':
            self._quoted = True
        elif self._depth == 0:
            # a scalar ends at the first other character
            self.done = char not in _SCALAR
            return not self.done
        elif char in "}]":
            self._depth -= 1
            self.done = self._depth == 0
        elif char not in _SCALAR and char not in ",:" and not char.isspace():
            self.done = True  # not JSON: the value was truncated
            return False
        return True

    def _take_escaped(self, char: str) -> bool:
        held = self.held + char
        size = len(held)
        if size == 7 and char != "\\":
            self.held = ""  # a lone surrogate; this character is ordinary string content
            return False
        is_complete = (
            (size == 2 and char != "u")
            or (size == 6 and not _HIGH_SURROGATE.match(held))
            or (size == 8 and char != "u")
            or size == 12
        )
        self.held = "" if is_complete else held
        return True


class CallObject:
    """Scans `{"name": …, "arguments": {…}}` with keys in any order; `parameters` is an alias of `arguments`.

    `other` is set by a key that a tool call does not have.
    """

    __slots__ = (
        "_expected",
        "_has_arguments",
        "_in_arguments",
        "_key",
        "_literal",
        "_new_arguments",
        "_value",
        "done",
        "name",
        "other",
    )

    def __init__(self) -> None:
        self.done = False
        self.name: str | None = None
        self.other = False
        self._new_arguments = ""  # argument text not yet returned
        self._key = ""
        self._expected = "{"
        self._in_arguments = False  # from the key of the arguments to the end of their value
        self._has_arguments = False  # whether that key has occurred
        self._value: JsonValue | None = None
        self._literal = ""

    def take(self, text: str, at: int) -> int:
        """Consume from `text[at]`; return the index after the last character that belongs to the object."""
        while at < len(text) and not self.done:
            if self._value is None:
                at += self._take_punctuation(text[at])
                continue
            held = self._value.held
            end = self._value.take(text, at)
            if self._in_arguments and self._expected == "value":
                piece = held + text[at:end]
                self._new_arguments += piece[: len(piece) - len(self._value.held)]
            else:
                self._literal += text[at:end]
            at = end
            if self._value.done:
                self._finish_value()
        return at

    def _take_punctuation(self, char: str) -> bool:
        """Handle a character between keys and values; return whether it was consumed."""
        if char.isspace():
            return True
        if self._expected in "{:" and char == self._expected:
            self._expected = "key" if char == "{" else "value"
            return True
        if self._expected == "key" and char in ",}":
            self.done = char == "}"
            return True
        if self._expected == "value" or (self._expected == "key" and char == '"'):
            self._value = JsonValue()
            self._literal = ""
            return False
        self.done = True
        return False

    def _finish_value(self) -> None:
        """Finish a key or a value."""
        if self._expected == "key":
            self._key = _decode_string(self._literal)
            self._expected = ":"
            self._in_arguments = not self._has_arguments and self._key in ("arguments", "parameters")
            self._has_arguments = self._has_arguments or self._in_arguments
            self.other = self.other or self._key not in ("name", "arguments", "parameters", "type", "id")
        else:
            if self._key == "name" and self.name is None:
                self.name = _decode_string(self._literal)
            self._expected = "key"
            self._in_arguments = False
        self._value = None

    def arguments(self) -> str:
        """Return the new argument text verbatim, or `{}` at the end of a call without arguments."""
        if self.done and not self._has_arguments:
            return "{}"
        new_arguments = self._new_arguments
        self._new_arguments = ""
        return new_arguments


def _decode_string(literal: str) -> str:
    try:
        value = json.loads(literal)
    except (ValueError, RecursionError):
        value = literal.strip('"')
    return value if isinstance(value, str) else ""
