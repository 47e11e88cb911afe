"""Decodes NVLink error registers: Xids 144 to 150 by a table of units, Xid 74 by individual bits.

An NVLink 5 event names its unit in the text and in the low bits of the first register, whose layout changed in R575.
The error status is a bit set, except for the link firmware units (NETIR), where it is a number.
"""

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
_FIRST_REGISTER = re.compile(r"\(\s?(0x[0-9a-f]{1,8})\b", re.IGNORECASE)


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
    units = {unit for candidate in table if candidate.number == line.xid for unit in candidate.units}
    rows = [candidate for candidate in table if _matches_row(line, candidate, by_name=line.unit in units)]
    worst = _find_worst_row(rows, line)
    if worst is None:
        verdict = FaultClass.RESET if fatal else FaultClass.INFO
        advice = f"reported as {line.severity}: follow the recovery action{', or else reset' if fatal else ''}"
        return _with_verdict(row, name, verdict, True, _note_injection(line, advice))
    verdict = worst.fault_class
    follow = worst.follow_driver
    advice = worst.advice
    if fatal and worst.severity is not Severity.FATAL:
        verdict = FaultClass.RESET
        follow = True
        advice = "reported as fatal, although the catalogue lists it as non-fatal: reset the GPU"
    elif not fatal and worst.severity is Severity.FATAL and verdict.kills:
        verdict = FaultClass.DRAIN_RESET
        follow = True
        advice = f"reported as {line.severity}: drain, then reset"
    return _with_verdict(row, name, verdict, follow, _note_injection(line, advice))


def nvlink_registers(line: KernelLine, row: XidMeaning) -> XidMeaning:
    """Classify Xid 74: it is harmless only if all set bits are known to be."""
    match = _FIRST_REGISTER.search(line.text)
    if match is None or (bits := int(match[1], 16)) == 0:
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


def _matches_row(line: KernelLine, row: NvlinkRow, *, by_name: bool) -> bool:
    """Match by unit name or, if that is unknown, by the first register in either layout."""
    if row.number != line.xid or line.status is None or row.subcode != line.subcode:
        return False
    if not (line.unit in row.units if by_name else _matches_low_bits(line, row)):
        return False
    if row.status == line.status:
        return True
    is_single_bit = row.status and row.status & (row.status - 1) == 0
    return bool(is_single_bit and line.status & row.status and not row.units[0].startswith("NETIR"))


def _matches_low_bits(line: KernelLine, row: NvlinkRow) -> bool:
    return any(line.registers[0] & ((1 << bits) - 1) == value for value, bits in (row.old, row.new))


def _find_worst_row(rows: list[NvlinkRow], line: KernelLine) -> NvlinkRow | None:
    """Return the row for the exact status, else the worst row for its bits; None if any bit is unknown."""
    exact = [row for row in rows if row.status == line.status]
    if exact:
        return max(exact, key=lambda row: row.fault_class.weight)
    unknown_bits = line.status or 0
    for row in rows:
        unknown_bits &= ~row.status
    return max(rows, key=lambda row: row.fault_class.weight) if rows and not unknown_bits else None


def _note_injection(line: KernelLine, advice: str) -> str:
    return f"{advice}; injected by a test" if line.injected else advice


def _with_verdict(row: XidMeaning, name: str, verdict: FaultClass, follow: bool, advice: str) -> XidMeaning:
    return replace(row, name=name, fault_class=verdict, follow_driver=follow, advice=advice, origin="nvlink5")
