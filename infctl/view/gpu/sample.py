"""The daemon's latest GPU sample, and its formatting.

Invariant: a value that the driver does not report is omitted or shown as unknown, never as zero.
"""

from dataclasses import dataclass

from infctl.domain.gpu.sample import NOT_SUPPORTED, GpuSample
from infctl.view.describe.page import Page
from infctl.view.humanize import duration, size
from infctl.view.state.gpus import action_name

# NVML's clock event reasons (nvml.h)
CLOCK_REASONS = {
    0x1: "idle",
    0x2: "application clocks",
    0x4: "software power cap",
    0x8: "hardware slowdown",
    0x10: "sync boost",
    0x20: "software thermal slowdown",
    0x40: "hardware thermal slowdown",
    0x80: "power brake",
    0x100: "display clocks",
}
FABRIC_STATES = {0: "not supported", 1: "not started", 2: "in progress", 3: "complete"}
MAX_PROCESSES = 16


@dataclass(frozen=True, slots=True)
class LiveWorker:
    """A process of an infctl launch. `pid` is in the host's pid namespace."""

    group: str
    pid: int
    launch: str = ""
    rank: int | None = None


@dataclass(frozen=True, slots=True)
class LiveGpu(GpuSample):
    workers: tuple[LiveWorker, ...] = ()


@dataclass(frozen=True, slots=True)
class LiveGpus:
    """The daemon's response. `age_s` is the sample's age at that time, or None before the first sample."""

    gpus: tuple[LiveGpu, ...] = ()
    driver: str = ""
    sampled_at: str = ""
    age_s: float | None = None

    def of(self, pci: str, uuid: str) -> LiveGpu | None:
        """Find a GPU by PCI address, which even a lost GPU has, else by UUID."""
        by_pci = (gpu for gpu in self.gpus if pci and gpu.pci == pci)
        by_uuid = (gpu for gpu in self.gpus if uuid and gpu.uuid.lower() == uuid.lower())
        return next(by_pci, None) or next(by_uuid, None)


def add_sample(page: Page, live: LiveGpus, gpu: LiveGpu) -> None:
    """Add the sample to the GPU's page."""
    age = f"{duration(live.age_s)} old" if live.age_s is not None else "of unknown age"
    page.table(f"Sample, {age}", ("METRIC", "VALUE"), live_rows(gpu))
    workers = {worker.pid: worker for worker in gpu.workers}
    rows = [(str(owner.pid), size(owner.memory), _format_owner(workers.get(owner.pid))) for owner in (gpu.owners or ())]
    listed_pids = {owner.pid for owner in gpu.owners or ()}
    rows += [
        (str(pid), "-", _format_owner(worker)) for pid, worker in sorted(workers.items()) if pid not in listed_pids
    ]
    page.table("Processes", ("PID", "MEMORY", "OWNER"), rows[:MAX_PROCESSES], right="PID MEMORY")


def live_rows(gpu: LiveGpu) -> list[tuple[str, str]]:
    """Return one row per value that the driver reports."""
    slowdown = f"throttles at {gpu.temperature_slowdown} °C" if gpu.temperature_slowdown is not None else ""
    power_limit = f" of {gpu.power_limit / 1000:.0f} W" if gpu.power_limit else ""
    rows = [
        ("Driver error", f"error {gpu.error}" if gpu.error else ""),
        ("Utilisation", _format_reading(gpu.utilization, "%")),
        ("Memory", _format_usage(size(gpu.memory_used), size(gpu.memory_total)) if gpu.memory_used is not None else ""),
        ("Temperature", _format_reading(gpu.temperature, "°C", slowdown)),
        ("Power", f"{gpu.power / 1000:.0f} W{power_limit}" if gpu.power is not None else ""),
        ("Throttled by", format_clock_reasons(gpu.clock_reasons) if gpu.clock_reasons is not None else ""),
        ("Driver action", action_name(gpu.recovery_action) if gpu.recovery_action is not None else ""),
        ("ECC", _format_ecc(gpu)),
        ("Remapped rows", _format_remapped_rows(gpu)),
        ("Retired pages", _format_retired_pages(gpu)),
        ("NVLink", _format_nvlink(gpu)),
        ("PCIe", _format_pcie(gpu)),
        ("Fabric", _format_fabric(gpu)),
        ("Persistence", _format_switch(gpu.persistence)),
        ("MIG", _format_switch(gpu.mig)),
        ("Failed queries", _format_failed_queries(gpu)),
    ]
    return [(label, text) for label, text in rows if text]


def format_clock_reasons(reasons: int) -> str:
    """Format NVML's clock event reasons; unknown bits are shown in hex."""
    names = [name for bit, name in CLOCK_REASONS.items() if reasons & bit]
    if rest := reasons & ~sum(CLOCK_REASONS):
        names.append(f"{rest:#x}")
    return ", ".join(names) or "nothing"


def _format_usage(used: str, total: str) -> str:
    return used if total == "-" else f"{used} of {total}"


def _format_reading(value: int | None, unit: str, more: str = "") -> str:
    return "" if value is None else ", ".join(part for part in (f"{value} {unit}", more) if part)


def _format_counts(**counts: int | None) -> str:
    return ", ".join(f"{n} {label.replace('_', ' ')}" for label, n in counts.items() if n is not None)


def _format_ecc(gpu: LiveGpu) -> str:
    if gpu.ecc_mode is False:
        return "off"
    volatile = _format_counts(corrected=gpu.ecc_volatile_corrected, uncorrected=gpu.ecc_volatile_uncorrected)
    lifetime = _format_counts(corrected=gpu.ecc_aggregate_corrected, uncorrected=gpu.ecc_aggregate_uncorrected)
    parts = (f"{volatile} since the driver was loaded" if volatile else "", f"{lifetime} lifetime" if lifetime else "")
    return "; ".join(part for part in parts if part)


def _format_remapped_rows(gpu: LiveGpu) -> str:
    counts = _format_counts(for_corrected_errors=gpu.rows_corrected, for_uncorrected_errors=gpu.rows_uncorrected)
    marks = [name for name, on in (("pending", gpu.rows_pending), ("FAILED", gpu.rows_failed)) if on]
    return ", ".join([counts, *marks] if counts else marks)


def _format_retired_pages(gpu: LiveGpu) -> str:
    return _format_counts(retired=gpu.retired_pages) + (", pending" if gpu.retired_pending else "")


def _format_nvlink(gpu: LiveGpu) -> str:
    if not gpu.nvlinks:
        return ""
    up = "?" if gpu.nvlinks_up is None else gpu.nvlinks_up
    errors = f", {gpu.nvlink_errors} errors" if gpu.nvlink_errors is not None else ""
    return f"{up} of {gpu.nvlinks} links up{errors}"


def _format_pcie(gpu: LiveGpu) -> str:
    width = f"x{gpu.pcie_width}" if gpu.pcie_width is not None else ""
    if width and gpu.pcie_width_max is not None:
        width += f" of x{gpu.pcie_width_max}"
    return ", ".join(part for part in (width, _format_counts(replays=gpu.pcie_replays)) if part)


def _format_fabric(gpu: LiveGpu) -> str:
    if not gpu.fabric_state:
        return ""
    state = FABRIC_STATES.get(gpu.fabric_state, f"state {gpu.fabric_state}")
    status = f", status {gpu.fabric_status}" if gpu.fabric_status else ""
    return f"{state}{status}" + (f", health mask {gpu.fabric_health:#x}" if gpu.fabric_health is not None else "")


def _format_switch(on: bool | None) -> str:
    if on is None:
        return ""
    return "on" if on else "off"


def _format_failed_queries(gpu: LiveGpu) -> str:
    """List the failed queries, except for features that the card does not support."""
    failed = [f"{field} ({reason})" for field, reason in sorted(gpu.missing.items()) if reason != NOT_SUPPORTED]
    return ", ".join(failed[:8]) + (", …" if len(failed) > 8 else "")


def _format_owner(worker: LiveWorker | None) -> str:
    if worker is None:
        return "not managed by infctl"
    rank = f", rank {worker.rank}" if worker.rank is not None else ""
    return f"group/{worker.group}{rank}{f', launch {worker.launch}' if worker.launch else ''}"
