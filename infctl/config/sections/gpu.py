"""The `gpu` section of node.yaml: GPU monitoring."""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from infctl.config.node_defaults import GpuSettings
from infctl.config.validation.check import Part
from infctl.config.validation.values import AbsolutePath


def _restore_on_off(value: Any) -> Any:
    """Convert back the booleans that YAML makes of a bare on or off."""
    return ("on" if value else "off") if isinstance(value, bool) else value


Watch = Annotated[Literal["auto", "on", "off"], BeforeValidator(_restore_on_off)]
Canary = Annotated[Literal["auto", "off"], BeforeValidator(_restore_on_off)]


class GpuPart(Part):
    """`watch: auto` monitors GPUs if the PCI bus has an NVIDIA GPU. `kernel_log` is a device, pipe or socket that
    returns one kernel record per read. `nvml_library` overrides the path of libnvidia-ml.so.1. `canary: auto` tests a
    GPU with the group's torch before its first launch and after an incident. The other settings belong to the
    checks before a launch."""

    watch: Watch = GpuSettings.watch
    kernel_log: AbsolutePath = GpuSettings.kernel_log
    nvml_library: AbsolutePath = GpuSettings.nvml_library
    sample_seconds: Annotated[float, Field(ge=1.0, le=60.0)] = GpuSettings.sample_seconds
    canary: Canary = GpuSettings.canary
    canary_seconds: Annotated[float, Field(ge=1.0, le=3600.0)] = GpuSettings.canary_seconds
    foreign_memory_mib: Annotated[int, Field(ge=0)] = GpuSettings.foreign_memory_mib
    unowned_memory_mib: Annotated[int, Field(ge=0)] = GpuSettings.unowned_memory_mib
    require_nvml: bool = GpuSettings.require_nvml
    require_fabric: bool = GpuSettings.require_fabric
