"""Text edits of the contexts file that preserve its formatting and comments.

The caller parses the result, and rewrites the whole file if the layout was not understood.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence

Value = str | bool | Sequence[str]
_HEADER = re.compile(r"\s*\[(?!\[)[^\]]*\]\s*(#.*)?")
_CURRENT = re.compile(r"\s*current\s*=")


def set_current(text: str, name: str) -> str:
    """Set `current`; an empty name removes the line."""
    lines = text.splitlines()
    end = _first_header(lines)
    kept = [line for line in lines[:end] if not _CURRENT.match(line)]
    at = next((i for i, line in enumerate(lines[:end]) if _CURRENT.match(line)), len(_comments(kept)))
    line = [f"current = {quote(name)}"] if name else []
    return _joined([*kept[:at], *line, *kept[at:], *lines[end:]])


def set_context(text: str, name: str, words: Mapping[str, Value]) -> str:
    """Replace a context's table in place, or append it."""
    table = [f"[contexts.{key_of(name)}]", *(f"{key} = {value_of(word)}" for key, word in words.items())]
    lines = text.splitlines()
    found = _table(lines, name)
    if found is None:
        while lines and not lines[-1].strip():
            lines.pop()
        return _joined([*lines, *([""] if lines else []), *table])
    start, end = found
    return _joined([*lines[:start], *table, *lines[end:]])


def drop_context(text: str, name: str) -> str:
    """Remove a context's table."""
    lines = text.splitlines()
    found = _table(lines, name)
    if found is None:
        return text
    start, end = found
    rest = lines[end:]
    while start and rest and not lines[start - 1].strip() and not rest[0].strip():
        rest.pop(0)
    return _joined([*lines[:start], *rest])


def key_of(name: str) -> str:
    """Format a TOML key, bare if possible."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else quote(name)


def value_of(word: Value) -> str:
    """Format a string, a boolean or a list of strings."""
    if isinstance(word, bool):
        return "true" if word else "false"
    return quote(word) if isinstance(word, str) else f"[{', '.join(quote(w) for w in word)}]"


def quote(text: str) -> str:
    """Format a TOML basic string."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(c if c.isprintable() else _escape(c) for c in escaped) + '"'


def _escape(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) <= 0xFFFF else f"\\U{ord(char):08x}"


def _first_header(lines: list[str]) -> int:
    return next((i for i, line in enumerate(lines) if _HEADER.fullmatch(line)), len(lines))


def _comments(lines: list[str]) -> list[str]:
    """Return the file's leading comment."""
    count = next((i for i, line in enumerate(lines) if not line.lstrip().startswith("#")), len(lines))
    return lines[:count]


def _table(lines: list[str], name: str) -> tuple[int, int] | None:
    """Return the line range of a context's table, without trailing blank lines and comments."""
    for start, line in enumerate(lines):
        if _HEADER.fullmatch(line) and _names(line) == name:
            end = start + 1 + _first_header(lines[start + 1 :])
            while end > start + 1 and (not lines[end - 1].strip() or lines[end - 1].lstrip().startswith("#")):
                end -= 1
            return start, end
    return None


def _names(header: str) -> str | None:
    """Return the context that a table header names."""
    try:
        data = tomllib.loads(header)
    except tomllib.TOMLDecodeError:
        return None
    contexts = data.get("contexts")
    return next(iter(contexts), None) if isinstance(contexts, dict) and len(data) == 1 else None


def _joined(lines: list[str]) -> str:
    return "\n".join(lines).strip("\n") + "\n" if lines else ""
