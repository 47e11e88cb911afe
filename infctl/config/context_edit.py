"""Text edits of the contexts file that preserve its formatting and comments.

The caller parses the result, and rewrites the whole file if the layout was not understood.
"""

import re
import tomllib
from collections.abc import Mapping, Sequence

Value = str | bool | Sequence[str]
_HEADER = re.compile(r"\s*\[(?!\[)[^\]]*\]\s*(#.*)?")
_CURRENT = re.compile(r"\s*current\s*=")


def set_current(text: str, name: str) -> str:
    """Set `current`; an empty name removes the line."""
    lines = text.splitlines()
    end = _find_first_header(lines)
    preamble = [line for line in lines[:end] if not _CURRENT.match(line)]
    position = next((i for i, line in enumerate(lines[:end]) if _CURRENT.match(line)), len(_leading_comment(preamble)))
    line = [f"current = {quote(name)}"] if name else []
    return _join_lines([*preamble[:position], *line, *preamble[position:], *lines[end:]])


def set_context(text: str, name: str, settings: Mapping[str, Value]) -> str:
    """Replace a context's table in place, or append it."""
    table = [f"[contexts.{key_of(name)}]", *(f"{key} = {value_of(value)}" for key, value in settings.items())]
    lines = text.splitlines()
    span = _find_table(lines, name)
    if span is None:
        while lines and not lines[-1].strip():
            lines.pop()
        return _join_lines([*lines, *([""] if lines else []), *table])
    start, end = span
    return _join_lines([*lines[:start], *table, *lines[end:]])


def drop_context(text: str, name: str) -> str:
    """Remove a context's table."""
    lines = text.splitlines()
    span = _find_table(lines, name)
    if span is None:
        return text
    start, end = span
    rest = lines[end:]
    while start and rest and not lines[start - 1].strip() and not rest[0].strip():
        rest.pop(0)
    return _join_lines([*lines[:start], *rest])


def key_of(name: str) -> str:
    """Format a TOML key, bare if possible."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else quote(name)


def value_of(value: Value) -> str:
    """Format a string, a boolean or a list of strings."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return quote(value) if isinstance(value, str) else f"[{', '.join(quote(text) for text in value)}]"


def quote(text: str) -> str:
    """Format a TOML basic string."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(c if c.isprintable() else _escape(c) for c in escaped) + '"'


def _escape(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) <= 0xFFFF else f"\\U{ord(char):08x}"


def _find_first_header(lines: list[str]) -> int:
    return next((i for i, line in enumerate(lines) if _HEADER.fullmatch(line)), len(lines))


def _leading_comment(lines: list[str]) -> list[str]:
    """Return the file's leading comment."""
    count = next((i for i, line in enumerate(lines) if not line.lstrip().startswith("#")), len(lines))
    return lines[:count]


def _find_table(lines: list[str], name: str) -> tuple[int, int] | None:
    """Return the line range of a context's table, without trailing blank lines and comments."""
    for start, line in enumerate(lines):
        if _HEADER.fullmatch(line) and _parse_header(line) == name:
            end = start + 1 + _find_first_header(lines[start + 1 :])
            while end > start + 1 and (not lines[end - 1].strip() or lines[end - 1].lstrip().startswith("#")):
                end -= 1
            return start, end
    return None


def _parse_header(header: str) -> str | None:
    """Return the context that a table header names."""
    try:
        data = tomllib.loads(header)
    except tomllib.TOMLDecodeError:
        return None
    contexts = data.get("contexts")
    return next(iter(contexts), None) if isinstance(contexts, dict) and len(data) == 1 else None


def _join_lines(lines: list[str]) -> str:
    return "\n".join(lines).strip("\n") + "\n" if lines else ""
