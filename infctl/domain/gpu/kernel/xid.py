"""Parses Xid lines of the GPU driver and SXid lines of the NVSwitch driver.

Invariants: pid, name and the comma after the number are optional; unknown numbers are kept; parsing takes linear time,
because every repetition in a pattern is bounded or matches a single class.
"""

import re
from dataclasses import field, fields, make_dataclass
from functools import lru_cache
from typing import Any

from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.kernel.nvlink import NVLINK5, nvlink_parts
from infctl.domain.gpu.types import normal_pci

XID = "NVRM: Xid ("
SXID = "nvidia-nvswitch"
MAX_TEXT_LENGTH = 1024
_MAX_NAME_LENGTH = 64
_XID_RECOVERY_ACTION = 154

# number: 32 bits at most, followed by a comma, a space or nothing
_NUMBER = r"\)[ \t]{0,4}:[ \t]{0,4}([0-9]{1,10})(?![^\s,])"
_XID = re.compile(
    rf"NVRM: Xid \(([^()]{{1,64}}){_NUMBER}(?:,\s{{0,8}}pid=([^,\s]*))?(?:,\s{{0,8}}name=([^,\n]*))?[,\s]{{0,8}}(.*)",
    re.ASCII,
)
_SXID = re.compile(rf"nvidia-nvswitch([0-9]{{1,4}}): SXid \(([^()]{{1,64}}){_NUMBER},?\s{{0,8}}(.*)", re.ASCII)
_SXID_TEXT = re.compile(r"(non-?fatal|fatal|correctable)\b,?\s{0,8}(.*)", re.ASCII | re.IGNORECASE)
_LINK = re.compile(r"Link\s{1,4}(-?[0-9]{1,4})\b,?\s{0,8}(.*)", re.ASCII)
_DETAILS = ("Severity ", "Data {")

_LOCATION = re.compile(
    r"([0-9A-Za-z:.]{1,32})(?:[ ]{1,4}GPU-I:([0-9]{1,4}))?(?:[ ]{1,4}GPU-CI:([0-9]{1,4}))?[ ]{0,4}", re.ASCII
)
_ACTION = re.compile(r"(?:from (0x[0-9a-f]{1,8})\b(?: ?\([^()]{0,64}\))? )?to (0x[0-9a-f]{1,8})\b", re.IGNORECASE)
_CAUSE = re.compile(r"caused by previous Xid ([0-9]{1,10})\s{0,8}$", re.ASCII)

# Building this frozen dataclass takes 4 µs, longer than the rest of the parse. So fill a mutable twin with the same
# slots, then switch its class.
_Draft: Any = make_dataclass(
    "_Draft", [(f.name, Any, field(default=f.default)) for f in fields(KernelLine)], slots=True
)  # `kind` has no default there, and is always given


def make_line(kind: LineKind, **parts: Any) -> KernelLine:
    line = _Draft(kind, **parts)
    line.__class__ = KernelLine
    return line  # type: ignore[no-any-return]


@lru_cache(maxsize=512)
def _parse_location(location: str) -> tuple[str, int | None, int | None]:
    """Return address, GPU instance and compute instance. An unreadable address is "": the fault still counts."""
    match = _LOCATION.fullmatch(location)
    if match is None:
        return "", None, None
    pci, gi, ci = match.groups()
    return normal_pci(pci), int(gi) if gi else None, int(ci) if ci else None


def _parse_pid(text: str | None) -> int | None:
    """Parse a pid; return None for `<unknown>`, `'N/A'` and other non-numbers."""
    return int(text) if text and text.isdigit() and text.isascii() and len(text) <= 10 else None


def xid_line(text: str, at: int = 0) -> KernelLine | None:
    """Parse the line whose `NVRM: Xid (` starts at `at`."""
    match = _XID.match(text, at)
    if match is None:
        return None
    location, number, pid, name, rest = match.groups()
    pci, gi, ci = _parse_location(location)
    xid = int(number)
    if len(rest) > MAX_TEXT_LENGTH:
        rest = rest[:MAX_TEXT_LENGTH]
    rest = rest.rstrip()
    line = _Draft(LineKind.XID, pci, xid, rest)
    if pid:
        line.pid = _parse_pid(pid)
    if name and "<unknown>" not in name:
        line.process = name.strip()[:_MAX_NAME_LENGTH]
    if gi is not None:
        line.gi = gi
        line.ci = ci
    if "caused by" in rest and (cause := _CAUSE.search(rest)):
        line.caused_by = int(cause[1])
    if xid in NVLINK5:
        _add_nvlink(line, rest)
    elif xid == _XID_RECOVERY_ACTION and (action := _ACTION.search(rest)):
        before, after = action.groups()
        line.action = (int(before, 16) if before else -1, int(after, 16))
    line.__class__ = KernelLine
    return line  # type: ignore[no-any-return]


def _add_nvlink(line: Any, text: str) -> None:
    parts = nvlink_parts(text)
    if parts is None:
        return
    line.unit = parts.unit
    line.severity = parts.severity
    line.link = parts.link
    line.injected = parts.injected
    line.registers = parts.registers
    if parts.registers:
        line.subcode = parts.registers[0] >> 20 & 0x3F
    if len(parts.registers) > 1:
        line.status = parts.registers[1]


def sxid_line(text: str, at: int = 0) -> KernelLine | None:
    """Parse the line whose `nvidia-nvswitch` starts at `at`. A detail record is not a second fault."""
    match = _SXID.match(text, at)
    if match is None:
        return None
    switch, location, number, rest = match.groups()
    severity = None
    link = None
    rest = rest[:MAX_TEXT_LENGTH].rstrip()
    if rest.startswith(_DETAILS):
        severity = Severity.DETAIL
    elif severity_match := _SXID_TEXT.match(rest):
        severity = Severity(severity_match[1].lower().replace("-", ""))
        rest = severity_match[2]
        if link_match := _LINK.match(rest):
            link = int(link_match[1])
            rest = link_match[2]
    return make_line(
        LineKind.SXID, pci=_parse_location(location)[0], xid=int(number), text=rest, severity=severity, link=link,
        switch=int(switch),
    )  # fmt: skip
