"""Incremental JSON scanning: finds where a value ends and how much of it can be emitted.

The result does not depend on chunking. Escapes are never split, so a client that parses partial output need not retract
anything. Scanning does not validate a value.
"""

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


def is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return False
    return True
