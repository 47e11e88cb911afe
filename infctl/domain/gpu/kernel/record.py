"""Splits a /dev/kmsg record: `prio,seq,usec,flags[,k=v];text`, followed by ` KEY=value` lines.

Invalid input returns None and never raises. Facility 0 is the kernel's; user space cannot write it.
"""

from dataclasses import dataclass

KERNEL = 0
_MAX_DIGITS = 20  # of a 64-bit number


@dataclass(frozen=True, slots=True)
class Record:
    """`usec` counts from boot, excluding suspend. `text` still contains `\\xHH` escapes."""

    facility: int
    priority: int
    seq: int
    usec: int
    text: str


def split_record(raw: bytes) -> Record | None:
    """Split a record, which may be truncated; return None for anything else."""
    head, separator, rest = raw.partition(b";")
    if not separator:
        return None
    fields = head.split(b",", 4)
    if len(fields) < 4:
        return None
    prio, seq, usec = fields[:3]
    if not (prio.isdigit() and seq.isdigit() and usec.isdigit()) or max(map(len, fields[:3])) > _MAX_DIGITS:
        return None
    level = int(prio)
    text = rest.partition(b"\n")[0].decode("utf-8", "replace")
    return Record(level >> 3, level & 7, int(seq), int(usec), text)
