"""Doctor checks on this boot's kernel log, with lines counted by kind, GPU and Xid.

A logged fault may be over. A line that calls for a reset or worse is bad, unless the driver now requests no action;
then it is unknown, and left to the operator.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.types import RecoveryAction
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl_daemon.gpu.doctor_checks import BAD, OK, UNKNOWN, DoctorCheck

KMSG = Path("/dev/kmsg")
_RECORD_BYTES = 8192
_MAX_LINES = 2_000_000
_MAX_KEYS = 512

Parse = Callable[[str], KernelLine | None]
Explain = Callable[[KernelLine], XidMeaning]

_DESCRIPTIONS = {
    LineKind.GPU_LOST: "fell off the bus",
    LineKind.LOST_PART1: "fell off the bus",
    LineKind.INIT_FAIL: "could not be initialised",
    LineKind.RESET_HINT: "the driver requested a reset",
    LineKind.NVLINK_HINT: "NVLink error",
    LineKind.API_MISMATCH: "module and library versions differ",
    LineKind.SUPPRESSED: "the kernel dropped lines",
    LineKind.USER_INJECTED: "user space wrote a line that imitates the driver",
}
_SEVERE_KINDS = frozenset({LineKind.GPU_LOST, LineKind.LOST_PART1, LineKind.RESET_HINT, LineKind.INIT_FAIL})


def kernel_lines(path: Path, until: float) -> Iterator[str]:
    """Yield the current records, oldest first, until the monotonic time `until`. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        for _ in range(_MAX_LINES):
            if time.monotonic() > until:
                return
            try:
                raw = os.read(fd, _RECORD_BYTES)
            except BlockingIOError:
                return
            except BrokenPipeError:
                continue  # overrun: the position is at the oldest record now
            if not raw:
                return
            yield raw.partition(b"\n")[0].decode(errors="replace")
    finally:
        os.close(fd)


@dataclass(slots=True)
class LineCount:
    """The count and the last of a set of equal lines."""

    line: KernelLine
    count: int = 0


def count_lines(lines: Iterable[str], parse: Parse) -> list[LineCount]:
    """Count equal lines in bounded memory, in order of first appearance."""
    counts: dict[tuple[LineKind, str, int | None], LineCount] = {}
    for text in lines:
        line = parse(text)
        if line is None:
            continue
        key = (line.kind, line.pci, line.xid)
        if key not in counts and len(counts) >= _MAX_KEYS:
            key = (line.kind, "", line.xid)
            if key not in counts and len(counts) >= 2 * _MAX_KEYS:
                continue
        line_count = counts.setdefault(key, LineCount(line))
        line_count.line = line
        line_count.count += 1
    return list(counts.values())


def log_checks(line_counts: list[LineCount], sample: NodeSample | None, explain: Explain) -> list[DoctorCheck]:
    """Judge the logged lines against the driver's current state."""
    checks = [_check(line_count, _has_recovered(line_count.line.pci, sample), explain) for line_count in line_counts]
    return checks or [DoctorCheck("kernel-log", OK, "no GPU messages since boot")]


def _has_recovered(pci: str, sample: NodeSample | None) -> bool:
    """Check that the GPU responds and the driver requests no recovery action."""
    gpus = [gpu for gpu in sample.gpus if not pci or gpu.pci == pci] if sample and not sample.error else []
    return bool(gpus) and all(not gpu.error and gpu.recovery_action == RecoveryAction.NONE for gpu in gpus)


def _check(line_count: LineCount, has_recovered: bool, explain: Explain) -> DoctorCheck:
    line = line_count.line
    times = "once" if line_count.count == 1 else f"{line_count.count} times"
    if line.kind in (LineKind.XID, LineKind.SXID):
        meaning = explain(line)
        name = f"{'SXid' if line.kind is LineKind.SXID else 'Xid'} {line.xid}"
        message = f"{name} {times}: {meaning.name}" if meaning.name else f"{name} {times}"
        is_severe = meaning.fault_class.holds
        known = meaning.origin != "unknown"
        hint = meaning.advice
    else:
        message = f"{_DESCRIPTIONS.get(line.kind, str(line.kind))}, {times}"
        hint = ""
        is_severe = line.kind in _SEVERE_KINDS
        known = line.kind not in (LineKind.NVLINK_HINT, LineKind.SUPPRESSED)
        if line.kind is LineKind.API_MISMATCH:
            known = False  # the NVML check decides
    answer = OK if known and not is_severe else UNKNOWN
    if is_severe:
        answer = UNKNOWN if has_recovered else BAD
        message += "; the driver requests no action now" if has_recovered else ""
    if line.text and line.kind is not LineKind.USER_INJECTED:
        message += f" ({' '.join(line.text.split())[:120]})"
    return DoctorCheck("kernel-log", answer, message, hint, line.pci)


def unreadable(path: Path, error: OSError) -> DoctorCheck:
    hint = "run as root or with CAP_SYSLOG; containers often lack /dev/kmsg"
    return DoctorCheck("kernel-log", UNKNOWN, f"{path} cannot be read: {error.strerror or error}", hint)
