"""Reads a log as text lines, whatever its compression, colours and line ends. Memory use is bounded."""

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
# terminal escapes, also as `cat -v`, rsyslog and the clipboard spell them; invisible characters; UTF-16's mark
_INVISIBLE = re.compile(
    r"(?:\x1b|\^\[|#033|\u241b)(?:\[[0-9;:?]{0,32}[A-Za-z]|\([AB0])|\x1b\][^\x07\x1b]{0,256}(?:\x07|\x1b\\)"
    r"|[\xad\u200b-\u200f\u2060\ufeff]|^\ufffd{2}"
)


def text_lines(log: BinaryIO, name: str) -> Iterator[str]:
    """Yield the lines as they arrive. Raises UsageError for another kind of file, or damaged compressed data."""
    stream: Any = log if hasattr(log, "peek") else io.BufferedReader(log)
    head = stream.peek(512)
    layers: list[str] = []
    try:
        while len(layers) < _MAX_LAYERS and (kind := _find_compression(head)):
            layers.append(kind)
            stream = io.BufferedReader(importlib.import_module(kind).open(stream))
            head = stream.peek(512)
        for (offset, magic), (file_type, hint) in _UNSUPPORTED_FORMATS.items():
            if head.startswith(magic, offset):
                raise UsageError(f"{name} is {file_type}, not a text log", hint=hint)
        yield from _decode_lines(stream)
    except UsageError:
        raise
    except Exception as error:  # each decompressor has its own error types
        if not layers:
            raise
        raise UsageError(f"{name}: its {layers[-1]} data is damaged or cut short: {error}") from None


def _find_compression(head: bytes) -> str:
    return next((kind for magic, kind in _COMPRESSED.items() if head.startswith(magic)), "")


def _decode_lines(stream: Any) -> Iterator[str]:
    """Read the stream as UTF-8, with U+FFFD for each broken byte.

    The driver writes ASCII, and ASCII in UTF-16 is the same bytes between NULs. So its messages survive in any common
    encoding, even in a log that mixes several.
    """
    text = io.TextIOWrapper(stream, "utf-8", "replace", newline="\n")  # a NUL may stand between CR and LF
    overlap = ""
    while part := text.readline(_MAX_LINE):
        visible = _INVISIBLE.sub("", (overlap + part).replace("\0", ""))
        overlap = "" if part.endswith("\n") else part[-_OVERLAP:]
        yield from visible.rstrip("\r\n").split("\r")
