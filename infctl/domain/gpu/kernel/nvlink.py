"""Parses the text of Xids 144 to 150 (NVLink 5): unit, severity, link and registers.

The format is `UNIT Nonfatal XC0 i0 Link 13 (0x… 0x… …)`; columns may be padded or split (`XC 0`), and
registers missing or truncated.
"""

import re
from dataclasses import dataclass

from infctl.domain.gpu.kernel.line import Severity

NVLINK5 = frozenset(range(144, 151))
_MAX_REGISTERS = 16

_EVENT = re.compile(
    r"\s{0,8}([A-Za-z][A-Za-z0-9_/]{0,39})\s{1,24}(?:Link\s{1,4})?(non-?fatal|fatal|correctable)\s{1,24}"
    r"(?:XC\s{0,8}-?[0-9]{1,4}\s{1,24})?(?:i\s{0,8}([0-9]{1,4})\s{1,24})?"
    r"Link\s{0,24}(-?[0-9]{1,4})(?![0-9])\s{0,8}(?:[(\[]([^)\]]*)([)\]]?))?",
    re.ASCII | re.IGNORECASE,
)
_WORD = re.compile(r"0x[0-9a-f]{1,8}", re.ASCII | re.IGNORECASE)
_WORDS = re.compile(r"0x[0-9a-f]{1,8}(?: 0x[0-9a-f]{1,8}){0,15}", re.ASCII | re.IGNORECASE)
# a dict lookup is much faster than calling the enum
_SEVERITIES = {"fatal": Severity.FATAL, "correctable": Severity.CORRECTABLE}


@dataclass(slots=True)
class NvlinkParts:
    """`injected` is the `iN` column: 1 if a test injected the fault."""

    unit: str
    severity: Severity
    link: int
    injected: int
    registers: tuple[int, ...]


def nvlink_parts(text: str) -> NvlinkParts | None:
    match = _EVENT.match(text)
    if match is None:
        return None
    unit, severity, injected, link, register_text, closed = match.groups()
    registers = _parse_registers(register_text, cut=not closed) if register_text else ()
    level = _SEVERITIES.get(severity.lower(), Severity.NONFATAL)
    return NvlinkParts(unit, level, int(link), int(injected or 0), registers)


def _parse_registers(register_text: str, *, cut: bool) -> tuple[int, ...]:
    """Parse registers up to the first invalid or truncated one, since their positions matter."""
    if not cut and _WORDS.fullmatch(register_text):
        return tuple([int(word, 16) for word in register_text.split(" ")])
    registers = []
    parts = register_text[:512].replace(",", " ").split()
    for part in parts[:_MAX_REGISTERS]:
        if _WORD.fullmatch(part) is None or (cut and part is parts[-1] and len(part) < 10):
            break
        registers.append(int(part, 16))
    return tuple(registers)
