"""Lists accelerators on the PCI bus, independently of the driver."""

from collections.abc import Iterator
from pathlib import Path

from infctl.domain.gpu.types import normal_pci

DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA = "0x10de"
_AMD = "0x1002"
_DISPLAY = "0x03"
_BRIDGE = "0x0680"
_ACCELERATOR = "0x12"


def nvidia_gpus(root: Path = DEVICES) -> list[str]:
    """Return the GPUs' normalized PCI addresses in order, or none if the bus cannot be read."""
    return [pci for pci, vendor, kind in _devices(root) if vendor == _NVIDIA and kind.startswith(_DISPLAY)]


def nvswitches(root: Path = DEVICES) -> list[str]:
    """Return the PCI addresses of NVSwitches."""
    return [pci for pci, vendor, kind in _devices(root) if vendor == _NVIDIA and kind.startswith(_BRIDGE)]


def other_accelerators(root: Path = DEVICES) -> list[str]:
    """Return the PCI addresses of AMD GPUs and other accelerators that NVML does not see."""
    return [
        pci
        for pci, vendor, kind in _devices(root)
        if vendor != _NVIDIA and kind.startswith((_DISPLAY, _ACCELERATOR) if vendor == _AMD else _ACCELERATOR)
    ]


def _devices(root: Path) -> Iterator[tuple[str, str, str]]:
    """Yield the address, vendor and class of each device."""
    try:
        devices = sorted(root.iterdir())
    except OSError:
        return
    for device in devices:
        try:
            vendor, kind = ((device / name).read_text().strip() for name in ("vendor", "class"))
        except OSError, UnicodeDecodeError:
            continue
        if pci := normal_pci(device.name):
            yield pci, vendor, kind
