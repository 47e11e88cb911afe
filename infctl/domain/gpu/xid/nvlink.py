"""Decodes NVLink error registers: Xids 144 to 150 by a table of units, Xid 74 by individual bits.

An NVLink 5 event names its unit in the text and in the low bits of the first register, whose layout changed in R575.
The error status is a bit set, except for the link firmware units (NETIR), where it is a number.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from infctl.domain.gpu.kernel.line import KernelLine, Severity
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning

# bits of the first register of a 74 (NVIDIA NVSentinel)
_HARMLESS = (1 << 0) | (1 << 23) | (1 << 30)
_ECHO = (1 << 1) | (1 << 20)
_PARITY = (1 << 4) | (1 << 5)
_SIGNAL = (1 << 21) | (1 << 22)
_FIRST = re.compile(r"\(\s?(0x[0-9a-f]{1,8})\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class NvlinkRow:
    """`old` and `new` are (value, width) of the first register's low bits, before and since R575."""

    number: int
    units: tuple[str, ...]
    subcode: int
    old: tuple[int, int]
    new: tuple[int, int]
    status: int
    severity: Severity
    fault_class: FaultClass
    follow_driver: bool
    advice: str


def nvlink_event(line: KernelLine, row: XidMeaning, table: tuple[NvlinkRow, ...]) -> XidMeaning:
    """Classify Xids 144 to 150. Without a matching row, the severity and the driver's verdict decide."""
    if line.severity is None:
        return row
    name = f"{row.name}: {line.unit}"[:80]
    fatal = line.severity is Severity.FATAL
    units = {unit for known in table if known.number == line.xid for unit in known.units}
    rows = [known for known in table if _is_of(line, known, by_word=line.unit in units)]
    found = _worst(rows, line)
    if found is None:
        verdict = FaultClass.RESET if fatal else FaultClass.INFO
        advice = f"reported as {line.severity}: follow the recovery action{', or else reset' if fatal else ''}"
        return _with(row, name, verdict, True, _injected(line, advice))
    verdict = found.fault_class
    follow = found.follow_driver
    advice = found.advice
    if fatal and found.severity is not Severity.FATAL:
        verdict = FaultClass.RESET
        follow = True
        advice = "reported as fatal, although the catalogue lists it as non-fatal: reset the GPU"
    elif not fatal and found.severity is Severity.FATAL and verdict.kills:
        verdict = FaultClass.DRAIN_RESET
        follow = True
        advice = f"reported as {line.severity}: drain, then reset"
    return _with(row, name, verdict, follow, _injected(line, advice))


def nvlink_registers(line: KernelLine, row: XidMeaning) -> XidMeaning:
    """Classify Xid 74: it is harmless only if all set bits are known to be."""
    found = _FIRST.search(line.text)
    if found is None or (bits := int(found[1], 16)) == 0:
        return row
    if bits & ~(_HARMLESS | _ECHO) == 0:
        if bits & _ECHO:
            advice = "caused by a fault at the other end of the link"
            return replace(row, fault_class=FaultClass.INFO, derived=True, advice=advice)
        return replace(row, fault_class=FaultClass.INFO, advice="nothing to do: only harmless bits are set")
    if bits & _PARITY:
        return replace(row, advice="parity error: reset the GPU; more than two on one link indicate a hardware fault")
    if bits & _SIGNAL:
        return replace(row, advice="reset the GPU and check the link's signal integrity")
    return row


def _is_of(line: KernelLine, known: NvlinkRow, *, by_word: bool) -> bool:
    """Match by unit name or, if that is unknown, by the first register in either layout."""
    if known.number != line.xid or line.status is None or known.subcode != line.subcode:
        return False
    if not (line.unit in known.units if by_word else _low(line, known)):
        return False
    if known.status == line.status:
        return True
    single = known.status and known.status & (known.status - 1) == 0
    return bool(single and line.status & known.status and not known.units[0].startswith("NETIR"))


def _low(line: KernelLine, known: NvlinkRow) -> bool:
    return any(line.registers[0] & ((1 << bits) - 1) == value for value, bits in (known.old, known.new))


def _worst(rows: list[NvlinkRow], line: KernelLine) -> NvlinkRow | None:
    """Return the row for the exact status, else the worst row for its bits; None if any bit is unknown."""
    exact = [row for row in rows if row.status == line.status]
    if exact:
        return max(exact, key=lambda row: row.fault_class.weight)
    left = line.status or 0
    for row in rows:
        left &= ~row.status
    return max(rows, key=lambda row: row.fault_class.weight) if rows and not left else None


def _injected(line: KernelLine, advice: str) -> str:
    return f"{advice}; injected by a test" if line.injected else advice


def _with(row: XidMeaning, name: str, verdict: FaultClass, follow: bool, advice: str) -> XidMeaning:
    return replace(row, name=name, fault_class=verdict, follow_driver=follow, advice=advice, origin="nvlink5")
