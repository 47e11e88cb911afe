"""Reads a log as text lines, whatever its compression, encoding, colours and line ends. Memory use is bounded."""

import codecs
import importlib
import io
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from infctl.domain.errors import UsageError

_MAX_LINE = 1 << 20
_OVERLAP = 256  # characters repeated where a longer line is cut, so that no message is lost at the cut
_MAX_LAYERS = 3
_COMPRESSED = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\x00": "lzma"}
# by offset and first bytes: what the file is, and how to get the text
_UNSUPPORTED_FORMATS = {
    (0, b"\x28\xb5\x2f\xfd"): ("compressed with zstd", "zstdcat FILE | infctl xid parse"),
    (0, b"\x04\x22\x4d\x18"): ("compressed with lz4", "lz4cat FILE | infctl xid parse"),
    (0, b"PK\x03\x04"): ("a zip archive or an office document", "unpack it, or save it as plain text"),
    (0, b"7z\xbc\xaf"): ("a 7z archive", "unpack it first"),
    (257, b"ustar"): ("a tar archive", "unpack it first"),
    (0, b"LPKSHHRH"): ("a binary journal", "journalctl --file FILE _TRANSPORT=kernel | infctl xid parse"),
    (0, b"%PDF"): ("a PDF document", "save it as plain text"),
    (0, b"{\\rtf"): ("an RTF document", "save it as plain text"),
    (0, b"\x89PNG"): ("a PNG image", "save the log as text"),
    (0, b"\xff\xd8\xff"): ("a JPEG image", "save the log as text"),
}
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WIDE_ENCODINGS = {"utf-16-le": re.compile(rb"(?:[^\0]\0){4}"), "utf-16-be": re.compile(rb"(?:\0[^\0]){4}")}
# terminal escapes, also as `cat -v`, rsyslog and the clipboard spell them; NULs; invisible characters
_INVISIBLE = re.compile(
    r"(?:\x1b|\^\[|#033|\u241b)(?:\[[0-9;:?]{0,32}[A-Za-z]|\([AB0])|\x1b\][^\x07\x1b]{0,256}(?:\x07|\x1b\\)"
    r"|[\0\xad\u200b-\u200f\u2060\ufeff]"
)
_UNDECODED = re.compile("[\udc80-\udcff]")


def text_lines(log: BinaryIO, name: str) -> Iterator[str]:
    """Yield the lines as they arrive. Raises UsageError for another kind of file, or damaged compressed data."""
    stream: Any = log if hasattr(log, "peek") else io.BufferedReader(log)
    head = stream.peek(512)
    layers: list[str] = []
    try:
        while len(layers) < _MAX_LAYERS and (kind := _match_prefix(_COMPRESSED, head)):
            layers.append(kind)
            stream = io.BufferedReader(importlib.import_module(kind).open(stream))
            head = stream.peek(512)
        for (offset, magic), (file_type, hint) in _UNSUPPORTED_FORMATS.items():
            if head.startswith(magic, offset):
                raise UsageError(f"{name} is {file_type}, not a text log", hint=hint)
        yield from _decode_lines(stream, head)
    except UsageError:
        raise
    except Exception as error:  # each decompressor has its own error types
        if not layers:
            raise
        raise UsageError(f"{name}: its {layers[-1]} data is damaged or cut short: {error}") from None


def _match_prefix(table: dict[bytes, str], head: bytes) -> str:
    return next((value for start, value in table.items() if head.startswith(start)), "")


def _decode_lines(stream: Any, head: bytes) -> Iterator[str]:
    """Without its NULs, ASCII in any other wide encoding reads as UTF-8, also if it was appended to a UTF-8 log."""
    wide_encoding = _match_prefix(_BYTE_ORDER_MARKS, head) or next(
        (name for name, start in _WIDE_ENCODINGS.items() if start.match(head)), ""
    )
    text = io.TextIOWrapper(stream, wide_encoding or "utf-8", "replace" if wide_encoding else "surrogateescape")
    overlap = ""
    while part := text.readline(_MAX_LINE):
        line = overlap + part
        overlap = "" if part.endswith("\n") else part[-_OVERLAP:]
        if not line.isascii() and _UNDECODED.search(line):
            line = line.encode("utf-8", "surrogateescape").decode("cp1252", "replace")
        yield _INVISIBLE.sub("", line.rstrip("\n"))
