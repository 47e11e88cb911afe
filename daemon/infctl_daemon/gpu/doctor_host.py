"""Doctor checks that read /proc, /sys and /dev instead of NVML.

They cannot block on a hung process: they read only its `stat` and the names of its open files. `cmdline` and `maps`
need a lock that a process in state D may hold.
"""

import os
import re
import resource
import time
from dataclasses import dataclass, field
from pathlib import Path

from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.types import normal_pci
from infctl_daemon.gpu.doctor_checks import BAD, FABRIC_COMPLETE, OK, UNKNOWN, DoctorCheck
from infctl_daemon.proc import host_checks, procfs, stuck

NVIDIA = "0x10de"
_VERSION = re.compile(r"\b([0-9]{3,4}\.[0-9]{1,3}(?:\.[0-9]{1,3})?)\b")
_MANAGER = "nv-fabricmanager"[:15]  # the kernel truncates names


@dataclass(frozen=True, slots=True)
class HostRoots:
    proc: Path = Path("/proc")
    sys: Path = Path("/sys")
    dev: Path = Path("/dev")


@dataclass(frozen=True, slots=True)
class PciDevices:
    """PCI addresses of NVIDIA devices: GPUs, GPUs passed through to virtual machines, and NVSwitches."""

    gpus: tuple[str, ...] = ()
    passed: tuple[str, ...] = ()
    switches: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StuckHolder:
    """A stuck process with an NVIDIA device file open. `state` is D or Z."""

    pid: int
    name: str
    state: str
    where: str = ""


@dataclass(frozen=True, slots=True)
class HostFacts:
    """`driver` is the loaded module's version, or ""; `nodes` counts the /dev/nvidiaN files."""

    bus: PciDevices = field(default_factory=PciDevices)
    driver: str = ""
    nodes: int = 0
    manager: bool = False
    holders: tuple[StuckHolder, ...] = ()
    pids: frozenset[int] = frozenset()


def collect(roots: HostRoots, look_again: float = 0.3) -> HostFacts:
    """Inspect the host. Processes in state D are rechecked after `look_again` seconds."""
    processes = procfs.snapshot()
    return HostFacts(
        bus=on_bus(roots),
        driver=module_version(roots),
        nodes=sum(1 for name in _list_names(roots.dev) if re.fullmatch(r"nvidia[0-9]+", name)),
        manager=any(process.name.startswith(_MANAGER) for process in processes),
        holders=holders(processes, look_again),
        pids=frozenset(process.ident.pid for process in processes),
    )


def on_bus(roots: HostRoots) -> PciDevices:
    gpus: list[str] = []
    passed: list[str] = []
    switches: list[str] = []
    folder = roots.sys / "bus/pci/devices"
    for name in sorted(_list_names(folder)):
        if _read_text(folder / name / "vendor") != NVIDIA:
            continue
        kind = _read_text(folder / name / "class")
        address = normal_pci(name)
        if kind.startswith("0x03"):
            try:
                driver = os.path.basename(os.readlink(folder / name / "driver"))
            except OSError:
                driver = ""
            (passed if driver.startswith("vfio") else gpus).append(address)
        elif kind.startswith("0x0680"):
            switches.append(address)
    return PciDevices(tuple(gpus), tuple(passed), tuple(switches))


def module_version(roots: HostRoots) -> str:
    version = _VERSION.search(_read_text(roots.proc / "driver/nvidia/version").partition("\n")[0])
    return version[1] if version else ""


def holders(processes: list[procfs.Stat], look_again: float) -> tuple[StuckHolder, ...]:
    """Find processes with an NVIDIA device open that stay in state D, or are zombies with live threads."""
    suspects = [
        process
        for process in processes
        if process.state in ("D", "Z") and _has_device_open(process.ident.pid, process.state)
    ]
    if suspects and look_again > 0:
        time.sleep(look_again)
    stuck_holders = []
    for process in suspects:
        current = procfs.stat(process.ident.pid)
        if current is None or current.ident != process.ident or current.state not in ("D", "Z"):
            continue
        wait = stuck.examine(process.ident, process.name)
        stuck_holders.append(StuckHolder(process.ident.pid, process.name, current.state, wait.channel if wait else ""))
    return tuple(stuck_holders)


def _has_device_open(pid: int, state: str) -> bool:
    """Check for an open NVIDIA device file. For a zombie, check its threads."""
    folders = [f"/proc/{pid}/fd"]
    if state == "Z":
        folders = [f"/proc/{pid}/task/{tid}/fd" for tid in _list_names(Path(f"/proc/{pid}/task")) if tid != str(pid)]
    for folder in folders[:64]:
        for fd in _list_names(Path(folder))[:4096]:
            try:
                if os.readlink(f"{folder}/{fd}").startswith("/dev/nvidia"):
                    return True
            except OSError:
                continue
    return False


def _list_names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:
        return []


def _read_text(path: Path) -> str:
    try:
        with open(path, "rb") as file:
            return file.read(4096).decode(errors="replace").strip()
    except OSError:
        return ""


def driver_check(facts: HostFacts) -> DoctorCheck:
    if facts.driver:
        return DoctorCheck("driver", OK, f"the module is loaded, version {facts.driver}")
    count = len(facts.bus.gpus)
    return DoctorCheck(
        "driver", BAD, f"{count} on the bus, but the module is not loaded", "run modprobe nvidia, then check dmesg"
    )


def count_check(facts: HostFacts, sample: NodeSample) -> DoctorCheck:
    """Compare the GPUs on the bus with those in a successful NVML sample."""
    in_nvml = {gpu.pci for gpu in sample.gpus}
    missing = [pci for pci in facts.bus.gpus if pci not in in_nvml]
    passed = f"; {len(facts.bus.passed)} passed through to virtual machines" if facts.bus.passed else ""
    if not missing:
        return DoctorCheck("gpu-count", OK, f"{len(in_nvml)} on the bus and in NVML{passed}")
    message = f"on the bus but not in NVML: {', '.join(missing[:16])}{passed}"
    if facts.nodes and facts.nodes == len(in_nvml):
        return DoctorCheck(
            "gpu-count", UNKNOWN, message, "this container has only some of the GPUs, or the others are lost"
        )
    return DoctorCheck("gpu-count", BAD, message, "check the kernel log; a GPU that fell off the bus needs a reboot")


def manager_check(facts: HostFacts, sample: NodeSample | None) -> list[DoctorCheck]:
    """Check the fabric manager, if there is an NVSwitch."""
    if not facts.bus.switches:
        return []
    if facts.manager:
        return [DoctorCheck("fabric-manager", OK, "runs")]
    hint = "systemctl status nvidia-fabricmanager"
    if sample is not None and sample.gpus and all(gpu.fabric_state == FABRIC_COMPLETE for gpu in sample.gpus):
        return [
            DoctorCheck(
                "fabric-manager", UNKNOWN, "not visible, but the fabric is complete; it may run elsewhere", hint
            )
        ]
    count = len(facts.bus.switches)
    return [DoctorCheck("fabric-manager", BAD, f"not running, with {count} NVSwitch{'es' if count > 1 else ''}", hint)]


def holder_checks(facts: HostFacts) -> list[DoctorCheck]:
    hint = "it holds its GPUs and cannot be killed: reboot the node"
    checks = []
    for holder in facts.holders[:32]:
        where = f" in {holder.where}" if holder.where else ""
        checks.append(
            DoctorCheck("stuck-process", BAD, f"{holder.name} (pid {holder.pid}) in state {holder.state}{where}", hint)
        )
    return checks or [DoctorCheck("stuck-process", OK, "no process is stuck in the driver")]


def limit_checks(state_dir: Path) -> list[DoctorCheck]:
    """Check the open-file limit and the disk space for logs."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    checks = [_limit_check("open-files", f"soft limit {soft}, hard limit {hard}", host_checks.check_open_files())]
    folder = host_checks.find_existing(state_dir)
    try:
        disk = os.statvfs(folder)
        problem = host_checks.check_space(folder, host_checks.MIN_FREE_BYTES)
    except OSError as error:
        return [*checks, DoctorCheck("log-disk", UNKNOWN, f"{folder}: {error.strerror}")]
    free = disk.f_bavail * disk.f_frsize
    return [*checks, _limit_check("log-disk", f"{free / 2**30:.1f} GiB free at {folder}", problem)]


def _limit_check(name: str, message: str, problem: host_checks.HostProblem | None) -> DoctorCheck:
    return DoctorCheck(name, BAD, message, problem.hint) if problem else DoctorCheck(name, OK, message)
