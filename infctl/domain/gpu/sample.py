"""One NVML sample of a host's GPUs. An unavailable field is None, and `missing` says why.

Unsupported is not bad and missing is not zero, so checks have three results (`CheckResult`).
"""

from dataclasses import dataclass, field
from enum import StrEnum

NOT_SUPPORTED = "NOT_SUPPORTED"
_UNIFIED = ("GH200", "GB200", "GB300", "GB10")


class CheckResult(StrEnum):
    OK = "ok"
    BAD = "bad"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Owner:
    """A process that holds GPU memory, in bytes; None if the driver does not report it."""

    pid: int
    memory: int | None = None


@dataclass(frozen=True, slots=True)
class MigInstance:
    """A partition of a GPU, with its own memory and processes."""

    uuid: str
    memory_used: int | None = None
    owners: tuple[Owner, ...] | None = None


@dataclass(frozen=True, slots=True)
class GpuSample:
    """`error` is the NVML return code for the GPU as a whole (0 ok, 15 lost, 16 reset required).

    Units are bytes, milliwatts and °C. `volatile` counters start at driver load, `aggregate` ones are lifetime totals.
    `clock_reasons` and `fabric_health` are NVML bit masks; `fabric_state` 3 is complete. `inforom`: it is intact.
    `fabric_summary` 2 is unhealthy. `numa`: the GPU's memory is a NUMA node of the host.
    `missing` maps a field to its return code (`NOT_SUPPORTED`, …), or `all` to `QUIET` for a skipped GPU.
    """

    index: int
    pci: str
    uuid: str = ""
    name: str = ""
    error: int = 0
    memory_total: int | None = None
    memory_used: int | None = None
    owners: tuple[Owner, ...] | None = None
    ecc_mode: bool | None = None
    ecc_volatile_corrected: int | None = None
    ecc_volatile_uncorrected: int | None = None
    ecc_aggregate_corrected: int | None = None
    ecc_aggregate_uncorrected: int | None = None
    rows_corrected: int | None = None
    rows_uncorrected: int | None = None
    rows_pending: bool | None = None
    rows_failed: bool | None = None
    retired_pages: int | None = None
    retired_pending: bool | None = None
    recovery_action: int | None = None
    nvlinks: int | None = None
    nvlinks_up: int | None = None
    nvlink_errors: int | None = None
    pcie_width: int | None = None
    pcie_width_max: int | None = None
    pcie_replays: int | None = None
    temperature: int | None = None
    temperature_slowdown: int | None = None
    power: int | None = None
    power_limit: int | None = None
    clock_reasons: int | None = None
    fabric_state: int | None = None
    fabric_status: int | None = None
    fabric_health: int | None = None
    persistence: bool | None = None
    mig: bool | None = None
    inforom: bool | None = None
    missing: dict[str, str] = field(default_factory=dict)
    fabric_summary: int | None = None
    numa: bool | None = None
    mig_instances: tuple[MigInstance, ...] | None = None
    utilization: int | None = None  # percent of the time, in up to the last second, in which a kernel ran

    @property
    def unified_memory(self) -> bool:
        """Whether the host's kernel manages the GPU's memory. Older drivers do not say so, but the name does."""
        return bool(self.numa) or any(model in self.name for model in _UNIFIED)

    @property
    def left_alone(self) -> bool:
        """Whether the GPU was deliberately skipped, because NVML calls can hang after some faults."""
        return "all" in self.missing


@dataclass(frozen=True, slots=True)
class NodeSample:
    """`at` is in epoch seconds. `error` is the library's return code: 0 ok, 9 no driver, 12 no library, 18 version
    mismatch with the kernel module."""

    at: float
    took_ms: float = 0.0
    driver: str = ""
    library: str = ""
    error: int = 0
    error_text: str = ""
    gpus: tuple[GpuSample, ...] = ()
