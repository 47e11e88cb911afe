"""A parsed kernel log line that concerns a GPU."""

from dataclasses import dataclass
from enum import StrEnum


class LineKind(StrEnum):
    XID = "xid"
    SXID = "sxid"  # of an NVSwitch
    GPU_LOST = "gpu_lost"  # fallen off the bus, without an Xid
    LOST_PART1 = "lost_part1"  # the first of that message's three lines, if a text log split it
    INIT_FAIL = "init_fail"
    RESET_HINT = "reset_hint"  # the driver requests a reset, without an Xid
    NVLINK_HINT = "nvlink_hint"
    API_MISMATCH = "api_mismatch"
    UUID_MAP = "uuid_map"
    SUPPRESSED = "suppressed"  # the kernel's rate limit dropped lines
    USER_INJECTED = "user_injected"  # written by user space to look like a driver line


class Severity(StrEnum):
    FATAL = "fatal"
    NONFATAL = "nonfatal"
    CORRECTABLE = "correctable"
    DETAIL = "detail"  # a follow-up record of the same fault


@dataclass(frozen=True, slots=True)
class KernelLine:
    """`pci` is normalised, or "" if absent. `xid` holds the SXid for `sxid` lines.

    `pid` is in the host's pid namespace and may since have been reused. `action`: the old and new action of Xid 154.
    `unit`, `link`, `injected`, `subcode`, `status`: Xids 144-150 (`link` also SXids). `gi`, `ci`: MIG instances.
    `instance`: the driver's GPU number (`GPU6`). `text`: the rest of the line, at most 1,024 characters.
    """

    kind: LineKind
    pci: str = ""
    xid: int | None = None
    text: str = ""
    pid: int | None = None
    process: str = ""
    gi: int | None = None
    ci: int | None = None
    caused_by: int | None = None
    action: tuple[int, int] | None = None
    unit: str = ""
    severity: Severity | None = None
    link: int | None = None
    injected: int | None = None
    subcode: int | None = None
    status: int | None = None
    registers: tuple[int, ...] = ()
    switch: int | None = None
    instance: int | None = None
    uuid: str = ""
