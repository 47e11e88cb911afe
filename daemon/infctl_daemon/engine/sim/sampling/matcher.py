"""Match a regular expression byte by byte, and tell which bytes may come next."""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass

MAX_PATTERN = 10_000  # characters
_PRINTABLE = [chr(code) for code in range(32, 127)]
_PART = re.compile(r"\[(?:\\.|[^\]\\])+\]|\\.|\(\?:|\{\d+,?\d*\}\??|[*+?]\??|.", re.DOTALL)
_COUNTS = {"*": (0, math.inf), "+": (1, math.inf), "?": (0, 1)}


@dataclass(frozen=True, eq=False)
class _Group:
    options: list[_Path]


@dataclass(frozen=True)
class _Repeat:
    node: _Node
    least: int
    most: float


_Node = frozenset[int] | _Group | _Repeat
_Path = tuple[_Node, ...]  # one way to finish the match


class Matcher:
    """Raises ValueError for a pattern that it does not support."""

    def __init__(self, pattern: str) -> None:
        if len(pattern) > MAX_PATTERN:
            raise ValueError("the pattern is too long")
        try:
            re.compile(pattern)
            self._paths = _expand([(_parse(_PART.findall(pattern)[::-1]),)])
        except (re.error, IndexError, OverflowError, RecursionError) as error:
            raise ValueError(str(error)) from error

    @property
    def complete(self) -> bool:
        """Whether the text may end here."""
        return () in self._paths

    def allowed(self) -> set[int]:
        return {byte for path in self._paths if path and isinstance(path[0], frozenset) for byte in path[0]}

    def accept(self, data: bytes) -> bool:
        """Advance over `data`; return False if the pattern does not allow it."""
        for byte in data:
            self._paths = _expand(p[1:] for p in self._paths if p and isinstance(p[0], frozenset) and byte in p[0])
        return bool(self._paths)


def _expand(paths: Iterable[_Path]) -> set[_Path]:
    """Unfold paths until each is empty or begins with a set of bytes."""
    pending = list(paths)
    visited = set()
    expanded = set()
    while pending:
        if (path := pending.pop()) in visited:
            continue
        visited.add(path)
        match path[:1]:
            case (_Group(options),):
                pending += [option + path[1:] for option in options]
            case (_Repeat(node, least, most),):
                if not least:
                    pending.append(path[1:])
                if most:
                    pending.append((node, _Repeat(node, max(0, least - 1), most - 1), *path[1:]))
            case _:
                expanded.add(path)
    return expanded


def _parse(parts: list[str]) -> _Group:
    """Read a group from the end of `parts`, through its closing parenthesis."""
    options: list[list[_Node]] = [[]]
    while parts and (part := parts.pop()) != ")":
        nodes = options[-1]
        if part == "|":
            options.append([])
        elif part in ("(", "(?:"):
            nodes.append(_parse(parts))
        elif part[0] in _COUNTS:
            nodes.append(_Repeat(nodes.pop(), *_COUNTS[part[0]]))
        elif part[0] == "{" and len(part) > 1:
            counts = part.strip("{}?").split(",")
            nodes.append(_Repeat(nodes.pop(), int(counts[0]), float(counts[-1] or "inf")))
        elif part[0] in ".[" or (part[0] == "\\" and part[1].isalnum()):
            matches = [char for char in _PRINTABLE if re.fullmatch(part, char)]
            nodes.append(frozenset(map(ord, matches or [char for char in "\n\t\r" if re.fullmatch(part, char)])))
        elif part not in "^$":
            nodes.append(_Group([tuple(frozenset({byte}) for byte in part[-1].encode())]))
    return _Group([tuple(nodes) for nodes in options])
