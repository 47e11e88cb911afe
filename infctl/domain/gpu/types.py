"""GPU names, fault classes and states, ordered by severity.

PCI addresses from all sources are normalised to one form. Unknown values are preserved, never guessed.
"""

import re
from enum import IntEnum, StrEnum

_PCI = re.compile(r"(?:PCI:)?(?:([0-9a-f]{1,8}):)?([0-9a-f]{1,2}):([0-9a-f]{1,2})(?:\.[0-9a-f])?", re.IGNORECASE)


def normal_pci(text: str) -> str:
    """Normalise to lower-case `dddddddd:bb:dd` without the function; return "" if `text` is not a PCI address."""
    match = _PCI.fullmatch(text.strip())
    if match is None:
        return ""
    domain, bus, device = (int(part or "0", 16) for part in match.groups())
    return f"{domain:08x}:{bus:02x}:{device:02x}"


def gpu_name(node: str, uuid: str, pci: str) -> str:
    """Return the name used in `gpu/<name>`: the lower-case UUID, or else node and PCI address."""
    return uuid.lower() if uuid else f"{node}-pci-{pci.replace(':', '-') or 'unknown'}"


class FaultClass(StrEnum):
    """The action that a finding requires, in ascending severity."""

    IGNORE = "ignore"
    INFO = "info"
    UNKNOWN = "unknown"  # not in the catalogue: record and warn
    APP = "app"  # restart the affected process; the GPU stays usable
    DRAIN_RESET = "drain_reset"  # drain, then reset
    HW = "hw"  # drain, then inspect the hardware
    RESET = "reset"  # stop now: the GPU needs a reset
    REBOOT = "reboot"  # stop now: the node needs a reboot; includes lost GPUs

    @property
    def weight(self) -> int:
        return _WEIGHT[self]

    @property
    def holds(self) -> bool:
        """Whether an open finding of this class blocks launches on the GPU."""
        return self.weight >= FaultClass.DRAIN_RESET.weight

    @property
    def kills(self) -> bool:
        """Whether launches on the GPU are killed immediately."""
        return self.weight >= FaultClass.RESET.weight


_WEIGHT = {fault_class: weight for weight, fault_class in enumerate(FaultClass)}


class GpuState(StrEnum):
    """`unknown` means no recent sample or an unresponsive driver: running launches continue, but none starts."""

    OK = "ok"
    DEGRADED = "degraded"
    UNKNOWN = "unknown"
    DRAIN = "drain"
    RESET = "reset"
    REBOOT = "reboot"
    LOST = "lost"


class RecoveryAction(IntEnum):
    """NVML field 230, also reported by Xid 154. Unknown numbers are preserved and never treated as `none`."""

    NONE = 0
    GPU_RESET = 1
    NODE_REBOOT = 2
    DRAIN_P2P = 3
    DRAIN_AND_RESET = 4
    RECOVER_IMEX = 5
    BUS_RESET = 6
    SYSTEM_REBOOT = 7


_ACTIONS = {
    RecoveryAction.NONE: FaultClass.INFO,
    RecoveryAction.GPU_RESET: FaultClass.RESET,
    RecoveryAction.NODE_REBOOT: FaultClass.REBOOT,
    RecoveryAction.DRAIN_P2P: FaultClass.DRAIN_RESET,
    RecoveryAction.DRAIN_AND_RESET: FaultClass.DRAIN_RESET,
    RecoveryAction.RECOVER_IMEX: FaultClass.INFO,
    RecoveryAction.BUS_RESET: FaultClass.RESET,
    RecoveryAction.SYSTEM_REBOOT: FaultClass.REBOOT,
}


def class_of_action(action: int) -> FaultClass:
    """Map the driver's recovery action to a fault class; an unknown action drains."""
    classes: dict[int, FaultClass] = {int(number): verdict for number, verdict in _ACTIONS.items()}
    return classes.get(action, FaultClass.DRAIN_RESET)
