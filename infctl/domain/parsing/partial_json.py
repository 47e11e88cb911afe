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
                at += self._outside(text[at])
            elif self.held:
                at += self._escaped(text[at])
            else:
                found = _PLAIN.match(text, at)
                at = found.end() if found else at
                if at < size:
                    self._quoted = text[at] != '"'
                    self.held = "\\" if self._quoted else ""
                    self.done = not self._quoted and not self._depth
                    at += 1
        return at

    def _outside(self, char: str) -> bool:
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

    def _escaped(self, char: str) -> bool:
        held = self.held + char
        size = len(held)
        if size == 7 and char != "\\":
            self.held = ""  # a lone surrogate; this character is ordinary string content
            return False
        whole = (
            (size == 2 and char != "u")
            or (size == 6 and not _HIGH_SURROGATE.match(held))
            or (size == 8 and char != "u")
            or size == 12
        )
        self.held = "" if whole else held
        return True


class CallObject:
    """Scans `{"name": …, "arguments": {…}}` with keys in any order; `parameters` is an alias of `arguments`.

    `other` is set by a key that a tool call does not have.
    """

    __slots__ = ("_found", "_fresh", "_in_arguments", "_key", "_next", "_value", "_word", "done", "name", "other")

    def __init__(self) -> None:
        self.done = False
        self.name: str | None = None
        self.other = False
        self._fresh = ""  # argument text not yet returned
        self._key = ""
        self._next = "{"
        self._in_arguments = False  # from the key of the arguments to the end of their value
        self._found = False  # whether that key has occurred
        self._value: JsonValue | None = None
        self._word = ""

    def take(self, text: str, at: int) -> int:
        """Consume from `text[at]`; return the index after the last character that belongs to the object."""
        while at < len(text) and not self.done:
            if self._value is None:
                at += self._between(text[at])
                continue
            held = self._value.held
            end = self._value.take(text, at)
            if self._in_arguments and self._next == "value":
                piece = held + text[at:end]
                self._fresh += piece[: len(piece) - len(self._value.held)]
            else:
                self._word += text[at:end]
            at = end
            if self._value.done:
                self._ended()
        return at

    def _between(self, char: str) -> bool:
        """Handle a character between keys and values; return whether it was consumed."""
        if char.isspace():
            return True
        if self._next in "{:" and char == self._next:
            self._next = "key" if char == "{" else "value"
            return True
        if self._next == "key" and char in ",}":
            self.done = char == "}"
            return True
        if self._next == "value" or (self._next == "key" and char == '"'):
            self._value = JsonValue()
            self._word = ""
            return False
        self.done = True
        return False

    def _ended(self) -> None:
        """Finish a key or a value."""
        if self._next == "key":
            self._key = _string(self._word)
            self._next = ":"
            self._in_arguments = not self._found and self._key in ("arguments", "parameters")
            self._found = self._found or self._in_arguments
            self.other = self.other or self._key not in ("name", "arguments", "parameters", "type", "id")
        else:
            if self._key == "name" and self.name is None:
                self.name = _string(self._word)
            self._next = "key"
            self._in_arguments = False
        self._value = None

    def arguments(self) -> str:
        """Return the new argument text verbatim, or `{}` at the end of a call without arguments."""
        if self.done and not self._found:
            return "{}"
        fresh = self._fresh
        self._fresh = ""
        return fresh


def _string(word: str) -> str:
    try:
        value = json.loads(word)
    except (ValueError, RecursionError):
        value = word.strip('"')
    return value if isinstance(value, str) else ""
