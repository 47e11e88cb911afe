"""A finding: one problem with a GPU or with a host's GPU monitoring."""

from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.gpu.types import FaultClass


class Source(StrEnum):
    KERNEL_LOG = "kernel-log"
    NVML = "nvml"
    CANARY = "canary"


@dataclass(frozen=True, slots=True)
class Finding:
    """`id` is unique on its node and is the fault id of its consequences. `pci` is "" for a node-wide finding.

    `key` is the kind: `xid-79`, `sxid-12028`, `lost`, `reset-required`, `recovery-action`, `rows-failed`,
    `rows-pending`, `pages-pending`, `ecc-uncorrected`, `init-failed`, `fabric`, `driver-mismatch`, `driver-silent`,
    `nvlink`, `nvlink-down`, `pcie-width`, `throttled`, `canary`, `suspect`. `settled`: the driver's verdict arrived or
    timed out. `driver_owned`: it closes when the driver reports that no action is needed. `cause` is the id of the
    parent finding, `caused_by` the Xid named in the line. `count` counts lines; `evidence` is the first and `latest`
    the newest, if different. `blocks_start` blocks launches whatever the class (for `fabric`, only multi-GPU ones).
    Times are epoch seconds.
    """

    id: str
    pci: str
    key: str
    fault_class: FaultClass
    source: Source
    evidence: str
    first_at: float
    last_at: float
    boot_id: str
    count: int = 1
    pids: tuple[int, ...] = ()
    cause: str = ""
    settled: bool = True
    driver_owned: bool = False
    replayed: bool = False
    lost: bool = False
    closed_at: float = 0.0
    closed_why: str = ""
    latest: str = ""
    caused_by: int | None = None
    blocks_start: bool = False

    @property
    def xid(self) -> int | None:
        """The number of the Xid that this finding is about, if any."""
        number = self.key.removeprefix("xid-")
        return int(number) if number.isdecimal() else None
