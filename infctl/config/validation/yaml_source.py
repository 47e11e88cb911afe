"""Parses YAML with the line of every key, so that errors can give file, line and key path.

Only a syntax error or an exceeded limit stops parsing; all other problems are collected. Numbers follow YAML 1.2 (`010`
is ten, `1e3` a thousand, `12:30` text), and `check` restores the spelling of any value that is meant as text.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, ClassVar

import yaml

from infctl.domain.errors import ConfigError

Path_ = tuple[str | int, ...]

MAX_BYTES = 16 << 20  # of a file, and of a document's text with its aliases expanded
MAX_VALUES = 50_000
MAX_DEPTH = 32
_TOO_DEEP = f"nested more than {MAX_DEPTH} levels deep"
_TAG = "tag:yaml.org,2002:"
_PLAIN_SCALARS = {
    "null": r"~|null|Null|NULL|",
    "bool": r"true|True|TRUE|false|False|FALSE|yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF",
    "int": r"[-+]?([0-9][0-9_]*|0x[0-9a-fA-F][0-9a-fA-F_]*|0o[0-7][0-7_]*|0b[01][01_]*)",
    "float": r"[-+]?([0-9][0-9_]*(\.[0-9_]*)?|\.[0-9][0-9_]*)([eE][-+]?[0-9]+)?",
    "merge": r"<<",
}


class _Decoder(yaml.reader.Reader):
    """PyYAML's reader of bytes. Its `buffer` holds the text, with any byte order mark and a final NUL."""

    def check_printable(self, data: str) -> None:
        """Accept every character: `parse` refuses those that YAML forbids, and names their line."""


class _Loader(yaml.SafeLoader):
    """Resolves unquoted values by `_PLAIN_SCALARS`; everything else, including dates and `.inf`, is text."""

    yaml_implicit_resolvers: ClassVar[dict[Any, Any]] = {}  # type: ignore[misc]


for _kind, _pattern in _PLAIN_SCALARS.items():
    _Loader.add_implicit_resolver(_TAG + _kind, re.compile(f"(?:{_pattern})$"), None)


@dataclass(frozen=True, slots=True)
class Problem:
    """One configuration error. `line` counts from 1; 0 if it has no location."""

    file: str
    line: int
    key: str
    message: str
    hint: str = ""

    def __str__(self) -> str:
        place = f"{self.file}:{self.line}" if self.line else self.file
        key = f": {self.key}" if self.key else ""
        hint = f" ({self.hint})" if self.hint else ""
        return f"{place}{key}: {self.message}{hint}"


@dataclass(slots=True)
class Document:
    """One YAML document: plain data, the line of each key path, and the spelling of each number and boolean.

    `other_files` has the file of each key path that comes from an overlay.
    """

    file: str
    data: Any
    line: int
    lines: dict[Path_, int] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    spellings: dict[Path_, str] = field(default_factory=dict)
    other_files: dict[Path_, str] = field(default_factory=dict)

    def file_of(self, path: Path_) -> str:
        while path and path not in self.lines:
            path = path[:-1]
        return self.other_files.get(path, self.file)

    def line_of(self, path: Path_) -> int:
        """Return the line of the key, or of its nearest ancestor in the file."""
        while path:
            if path in self.lines:
                return self.lines[path]
            path = path[:-1]
        return self.line

    def problem(self, path: Path_, message: str, hint: str = "") -> Problem:
        return Problem(self.file_of(path), self.line_of(path), dotted(path), message, hint)


def dotted(path: Path_) -> str:
    """Format a key path, as in `spec.engineArgs[2]`."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text


def fail(problems: Sequence[Problem]) -> None:
    """Raise one ConfigError that names every problem; do nothing when there is none."""
    if not problems:
        return
    ordered = sorted(problems, key=lambda problem: (problem.file, problem.line))
    if len(ordered) == 1:
        raise ConfigError(str(ordered[0]))
    lines = "\n".join(f"  {problem}" for problem in ordered)
    raise ConfigError(f"{len(ordered)} problems in the configuration\n{lines}")


def read_file(path: Path) -> str:
    """Read a text file. Raises ConfigError."""
    try:
        with path.open("rb") as source:
            return read_text(source, str(path))
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    except IsADirectoryError:
        raise ConfigError(f"{path}: is a directory, not a file") from None
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from None


def read_text(source: BinaryIO, file: str) -> str:
    """Read UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. Raises ConfigError."""
    raw = source.read(MAX_BYTES + 1)
    if len(raw) > MAX_BYTES:
        raise ConfigError(f"{file}: larger than the limit of {MAX_BYTES >> 20} MiB")
    try:
        text = _Decoder(raw).buffer
    except yaml.reader.ReaderError as error:
        line = raw.count(b"\n", 0, error.position) + 1
        raise ConfigError(f"{file}:{line}: not UTF-8 text ({error.reason} at byte {error.position})") from None
    text = re.sub(r"(?m)^\ufeff", "", text)  # files that `cat` has joined have a mark each
    return re.sub(r"\r\n?", "\n", text.removesuffix("\0"))


def parse(text: str, file: str) -> list[Document]:
    """Parse all non-empty documents. Raises ConfigError if the text is not YAML or exceeds a limit."""
    try:
        loader = _Loader(text)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ConfigError(f"{file}:{line}: not valid YAML: contains the character U+{error.character:04X}") from None
    documents: list[Document] = []
    try:
        while loader.check_node():
            node = loader.get_node()
            if node is None or node.tag == _TAG + "null":
                continue
            document = Document(file, None, node.start_mark.line + 1)
            document.data = _Reader(document).read(node, ())
            documents.append(document)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 0
        hint = "the file has no-break spaces; replace them with plain ones" if "\xa0" in text else ""
        message = f"not valid YAML: {error.problem or error.context}"
        raise ConfigError(str(Problem(file, line, "", message, hint))) from None
    except (RecursionError, ValueError, OverflowError) as error:  # the last two: an escape beyond Unicode
        message = _TOO_DEEP if isinstance(error, RecursionError) else f"not valid YAML: {error}"
        raise ConfigError(str(Problem(file, loader.line + 1, "", message))) from None
    finally:
        loader.dispose()
    return documents


def _convert_scalar(tag: str, text: str) -> Any:
    """Convert a scalar. A number too large to store stays text. Raises ValueError."""
    match tag.removeprefix(_TAG):
        case "null":
            return None
        case "bool" if text.lower() in _Loader.bool_values:
            return _Loader.bool_values[text.lower()]
        case "int" | "float" as kind:
            digits = text.replace("_", "").lower()
            if digits.lstrip("+-").startswith(("0x", "0o", "0b")):
                number = int(digits, 0)
                return number if abs(number) < 2**63 else text
            real = float(digits)
            if not abs(real) < 2**63:  # also true for NaN
                return text
            if kind == "int":
                return int(digits)
            return int(real) if "e" in digits and real.is_integer() else real
        case "str" | "timestamp" | "merge":
            return text.encode("utf-16", "surrogatepass").decode("utf-16")  # JSON escapes an emoji as two halves
    raise ValueError(f"the tag {tag.replace(_TAG, '!!')} is not supported here")


class _Reader:
    """Converts the nodes of one document to plain data, within the limits."""

    def __init__(self, document: Document) -> None:
        self._document = document
        self._open_nodes: set[int] = set()
        self._value_count = 0
        self._size = 0

    def read(self, node: yaml.Node, path: Path_) -> Any:
        self._check_limits(node, path)
        if isinstance(node, yaml.ScalarNode):
            return self._read_scalar(node, path)
        self._open_nodes.add(id(node))
        try:
            if isinstance(node, yaml.SequenceNode):
                return [self._read_item(child, child, (*path, i)) for i, child in enumerate(node.value)]
            return {
                name: self._read_item(key, value, (*path, name))
                for name, (key, value) in self._collect_keys(node, path).items()
            }
        finally:
            self._open_nodes.discard(id(node))

    def _check_limits(self, node: yaml.Node, path: Path_) -> None:
        """Raise ConfigError if reading `node` would exceed a limit."""
        self._value_count += 1
        self._size += len(node.value)
        if id(node) in self._open_nodes:
            message = "an alias that contains itself"
        elif len(self._open_nodes) > MAX_DEPTH:
            message = _TOO_DEEP
        elif self._value_count > MAX_VALUES or self._size > MAX_BYTES:
            message = f"too many values: the limit is {MAX_VALUES:,} and {MAX_BYTES >> 20} MiB, with aliases expanded"
        else:
            return
        raise ConfigError(str(self._document.problem(path[:2], message)))

    def _read_scalar(self, node: yaml.ScalarNode, path: Path_) -> Any:
        try:
            value = _convert_scalar(node.tag, node.value)
        except ValueError as error:
            self._document.problems.append(self._document.problem(path, f"unreadable value: {error}"))
            return None
        if isinstance(value, (int, float)):
            self._document.spellings[path] = node.value
        return value

    def _read_item(self, start: yaml.Node, node: yaml.Node, path: Path_) -> Any:
        self._document.lines[path] = start.start_mark.line + 1
        return self.read(node, path)

    def _collect_keys(self, node: yaml.Node, path: Path_) -> dict[str, tuple[yaml.Node, yaml.Node]]:
        """Return a mapping's key and value nodes by name. Its own keys override those merged in with `<<`."""
        own: dict[str, tuple[yaml.Node, yaml.Node]] = {}
        merged: dict[str, tuple[yaml.Node, yaml.Node]] = {}
        for key, value in node.value:
            self._size += len(key.value)
            if not isinstance(key, yaml.ScalarNode):
                self._refuse(key, path, "a key must be text", "quote a value that starts with {")
            elif key.tag == _TAG + "merge":
                for source in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    merged = self._collect_merged_keys(source, path) | merged
            elif (name := _convert_scalar("str", key.value)) in own:
                self._refuse(key, (*path, name), f"given twice (first on line {own[name][0].start_mark.line + 1})")
            else:
                own[name] = key, value
        return merged | own

    def _collect_merged_keys(self, node: yaml.Node, path: Path_) -> dict[str, tuple[yaml.Node, yaml.Node]]:
        self._check_limits(node, path)
        if not isinstance(node, yaml.MappingNode):
            self._refuse(node, (*path, "<<"), "only mappings can be merged")
            return {}
        self._value_count += len(node.value)
        self._open_nodes.add(id(node))
        keys = self._collect_keys(node, path)
        self._open_nodes.discard(id(node))
        return keys

    def _refuse(self, node: yaml.Node, path: Path_, message: str, hint: str = "") -> None:
        line = node.start_mark.line + 1
        self._document.problems.append(Problem(self._document.file, line, dotted(path), message, hint))
