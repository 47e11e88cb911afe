"""Recovers the GPU driver's messages from a kernel log that was saved, converted or pasted.

Invariant: a line that may report a fault but cannot be read is never passed over in silence.
"""

import html
import json
import re
from collections.abc import Iterator
from typing import BinaryIO

from infctl.adapters.log_file import text_lines
from infctl.domain.gpu.kernel.parse import parse

_KEYWORDS = ("nvrm", "xid", "suppressed", "fallen")
# the start of a driver message, however it is spaced or capitalised, and also without `NVRM:`
_START = re.compile(
    r"(?:NVRM\s{0,8}:\s{0,8})?(?<![a-z])(?P<xid>Xid\s{0,8}\(\s{0,8})(?=PCI|[0-9a-f]{1,8}:)|(?P<nvrm>NVRM\s{0,8}:\s{0,8})"
    r"|nvidia-nvswitch(?=[0-9]{1,4}:)",
    re.IGNORECASE,
)
_FAULT = re.compile(r"(?i:NVRM.{0,24}\bXid\b|\bS?Xid\b.{0,12}PCI|fallen.{1,8}off.{1,8}the)|\bS?Xid\W{1,3}[0-9]")
_BINARY = re.compile(r"[\x01-\x06\x10-\x1a\x1c-\x1f]")
_SPACE = re.compile("[\xa0\ufffd]")  # a no-break space is a broken byte in every encoding but UTF-8
_TEXT = re.compile(r"[A-Za-z]{2}[:,]?\s{1,8}[A-Za-z0-9(]")
_DENIED = re.compile(r"dmesg: .{0,40}failed|not seeing messages from|No journal files were")


class SavedKernelLog:
    """Yields the driver's messages as the kernel wrote them, and "" for other lines. Raises UsageError for non-text.

    `number` and `text` are those of the current line. Afterwards, `empty` says that the log had no content, and
    `warning` why the messages may be incomplete, or "".
    """

    def __init__(self, log: BinaryIO, name: str) -> None:
        self._lines = text_lines(log, name)
        self.number = 0
        self.text = ""
        self._first_problem = ""
        self._problem_count = 0
        self._has_text = False
        self.empty = True

    @property
    def warning(self) -> str:
        if self._first_problem:
            return self._first_problem + (f" (and {self._problem_count - 1} more)" if self._problem_count > 1 else "")
        return "" if self.empty or self._has_text else "it holds no readable text; is it encoded or encrypted?"

    def __iter__(self) -> Iterator[str]:
        for raw in self._lines:
            self.number += 1
            self.empty = self.empty and raw.strip() in ("", "-- No entries --")
            text = self.text = _SPACE.sub(" ", html.unescape(_from_json(raw) if raw.startswith("{") else raw))
            self._has_text = self._has_text or bool(_TEXT.search(text))
            if not text.isprintable() and len(_BINARY.findall(text)) > 3:
                self._note_problem("is binary data, perhaps a compressed log that was appended")
            elif self.number < 8 and _DENIED.search(text):
                self._note_problem(f"shows that the log could not be read: {text.strip()[:80]}")
            lower = text.lower()
            if not any(word in lower for word in _KEYWORDS):
                yield ""
                continue
            for message in _split_messages(text):
                if _FAULT.search(message) and parse(message) is None:
                    self._note_problem(f"mentions a GPU fault in an unknown form: {message.strip()[:120]}")
                yield message

    def _note_problem(self, problem: str) -> None:
        self._problem_count += 1
        self._first_problem = self._first_problem or f"line {self.number} {problem}"


def _from_json(text: str) -> str:
    """Return the message of a `journalctl -o json` record, or else the line itself."""
    try:
        message = json.loads(text)["MESSAGE"]
        return message if isinstance(message, str) else bytes(list(message)).decode("utf-8", "replace")
    except ValueError, KeyError, TypeError, RecursionError:
        return text


def _split_messages(text: str) -> Iterator[str]:
    """Split a line that holds several messages, and undo changes to their spacing. The first keeps the prefix."""
    starts = list(_START.finditer(text))
    if not starts:
        yield text
        return
    prefix = text[: starts[0].start()].lstrip()
    if _FAULT.search(prefix):
        yield prefix
    for start, end in zip(starts, [*(match.start() for match in starts[1:]), len(text)], strict=True):
        if start["xid"]:
            head = "NVRM: Xid ("
        elif start["nvrm"]:
            head = "NVRM: "
        else:
            head = "nvidia-nvswitch"
        yield prefix + head + " ".join(text[start.end() : end].split())
        prefix = ""
