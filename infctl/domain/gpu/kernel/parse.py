"""Parses GPU messages in the kernel log: `parse_message` for raw messages, `parse` for lines with a log prefix.

Invariants: no input raises, and parsing takes linear time. `parse` trusts the author shown in the text, so a daemon
that acts on a line must read records and accept only facility 0 (see `record`).
"""

import re
from collections.abc import Iterable, Iterator

from infctl.domain.gpu.kernel.hints import LOST, NVRM, SUPPRESSED, parse_hint, parse_suppressed
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.kernel.record import KERNEL, split_record
from infctl.domain.gpu.kernel.xid import MAX_TEXT_LENGTH, SXID, XID, make_line, sxid_line, xid_line

_MARKERS = (NVRM.encode(), SXID.encode(), SUPPRESSED.encode())
_RAW = re.compile(r"[0-9]{1,20},[0-9]{1,20},[0-9]{1,20},", re.ASCII)
_ESCAPED = re.compile(r"(?:\\x[0-9a-fA-F]{2})+")
# who wrote it, in the forms of `dmesg -r`, `dmesg -x` and syslog: `<12>`, `user  :warn  : `, `prog[12]: `
_WRITER = re.compile(r"<([0-9]{1,4})>|(?:\S{1,255}: )?([a-z]{3,8}[0-9]?) {0,8}: {0,8}[a-z]{3,7} {0,8}: ", re.ASCII)
_PROGRAM = re.compile(r"[^\s\[\]]\[[0-9]{1,10}\]: ?$", re.ASCII)
_FACILITIES = frozenset(
    ("user mail daemon auth syslog lpr news uucp cron authpriv ftp " + " ".join(f"local{n}" for n in range(8))).split()
)
# part 3 directly follows part 1, except for lines from other CPUs
_MAX_LINES_APART = 8


def concerns_gpu(raw: bytes) -> bool:
    """Filter cheaply: return False for nearly every line that does not concern a GPU."""
    return _MARKERS[0] in raw or _MARKERS[1] in raw or _MARKERS[2] in raw


def unescape(text: str) -> str:
    r"""`\xHH` as the characters that the kernel wrote so: control characters, backslashes, bytes of UTF-8."""
    if "\\x" not in text:
        return text
    return _ESCAPED.sub(lambda m: bytes.fromhex(m[0].replace("\\x", "")).decode("utf-8", "replace"), text)


def parse_message(text: str) -> KernelLine | None:
    """Parse a message without a prefix; return None if it does not concern a GPU."""
    if "\\x" in text:
        text = unescape(text)
    if text.startswith(XID):
        return xid_line(text)
    if text.startswith(NVRM):
        return parse_hint(text) or (parse_suppressed(text) if SUPPRESSED in text else None)
    if text.startswith(SXID):
        return sxid_line(text)
    return parse_suppressed(text) if SUPPRESSED in text else None


def parse(text: str) -> KernelLine | None:
    """Parse one line of a text log, with or without a prefix, or a raw record."""
    at = text.find(XID)
    if at < 0:
        at = text.find(NVRM)
        if at < 0:
            at = text.find(SXID)
            if at < 0 and SUPPRESSED not in text:
                return None
    if at != 0:
        if _RAW.match(text):
            return _parse_record(text)
        if at > 0 and _is_from_user_space(text[:at]):
            return _make_injected(text[at:])
    if "\\x" in text:
        text = unescape(text[max(at, 0) :])
        at = min(at, 0)
    if at < 0:
        return parse_suppressed(text)
    if text.startswith(XID, at):
        while (line := xid_line(text, at)) is None and (at := text.find(XID, at + 1)) >= 0:
            pass  # a truncated line may be followed by the next one
        return line
    if text.startswith(NVRM, at):
        return parse_hint(text, at) or (parse_suppressed(text) if SUPPRESSED in text else None)
    return sxid_line(text, at) or (parse_suppressed(text) if SUPPRESSED in text else None)


def join_lost(part1: KernelLine, part3: KernelLine) -> KernelLine:
    """Join a "fallen off the bus" message that a text log split; its first line has the address."""
    return make_line(LineKind.GPU_LOST, pci=part1.pci, text=part3.text)


def parse_stream(lines: Iterable[str]) -> Iterator[tuple[int, KernelLine]]:
    """Yield each GPU line with its line number, from 1, joining split records."""
    first = None
    first_at = 0
    for number, text in enumerate(lines, 1):
        line = parse(text)
        if line is None:
            continue
        if line.kind is LineKind.LOST_PART1:
            # inconclusive alone: other messages start the same way
            first = line
            first_at = number
            continue
        if line.kind is LineKind.GPU_LOST and not line.pci and first is not None and line.text.startswith(LOST):
            if number - first_at <= _MAX_LINES_APART:
                line = join_lost(first, line)
            first = None
        yield number, line


def _parse_record(text: str) -> KernelLine | None:
    record = split_record(text.encode("utf-8", "replace"))
    if record is None:
        return None
    line = parse_message(record.text)
    if line is not None and record.facility != KERNEL:
        return _make_injected(record.text)
    return line


def _make_injected(text: str) -> KernelLine:
    return make_line(LineKind.USER_INJECTED, text=unescape(text[:MAX_TEXT_LENGTH]).rstrip())


def _is_from_user_space(prefix: str) -> bool:
    """Check whether the prefix shows that user space wrote the message."""
    if prefix.startswith("["):
        return False
    writer = _WRITER.match(prefix)
    if writer is not None:
        level, facility = writer.groups()
        return int(level) >> 3 != KERNEL if level else facility in _FACILITIES
    return _PROGRAM.search(prefix[-64:]) is not None
