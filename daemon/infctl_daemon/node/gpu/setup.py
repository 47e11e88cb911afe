"""Creates the GPU watch from the daemon's settings."""

import functools
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from infctl.config.node_defaults import GpuSettings
from infctl_daemon.gpu.pci import nvidia_gpus, other_accelerators
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.members import MemberRegistry

if TYPE_CHECKING:
    from infctl_daemon.node.gpu.watch import GpuWatch


@functools.cache
def _count_other_accelerators() -> int:
    return len(other_accelerators())


def conditions(settings: GpuSettings, watch: GpuWatch | None) -> list[dict[str, str]]:
    """Return the node's GpuHealth condition if its groups may use accelerators that nothing monitors."""
    if watch is not None and not watch.is_blind:
        return []
    if settings.watch == "off":
        reason = "Disabled"
        why = "gpu.watch is off"
    elif _count_other_accelerators():
        reason = "NotNvidia"
        why = f"NVML does not see this host's {_count_other_accelerators()} non-NVIDIA accelerators"
    elif watch is not None:
        reason = "NoNvml"
        why = "NVML shows no GPU and gpu.requireNvml is false"
    else:
        return []
    return [{"type": "GpuHealth", "status": "False", "reason": reason, "message": f"{why}; serving without GPU health"}]


def create_watch(
    settings: GpuSettings,
    context: NodeContext,
    loops: Mapping[str, GroupLoop],
    members: MemberRegistry,
    on_change: Callable[[], None],
) -> GpuWatch | None:
    """Create the watch and register it in the context. Return None if there is nothing to watch."""
    has_gpus = settings.watch == "on" or (settings.watch == "auto" and bool(nvidia_gpus()))
    if not has_gpus and not settings.simulated:
        for condition in conditions(settings, None):
            context.log.info(condition["message"])
        return None
    # imported lazily: these are a fifth of the daemon's imports
    from infctl.domain.gpu.start_check import MIB, StartRules
    from infctl_daemon.node.gpu.incidents import IncidentRecorder
    from infctl_daemon.node.gpu.sources import GpuSources
    from infctl_daemon.node.gpu.watch import GpuWatch

    sources = GpuSources(
        context.state_dir / "gpu", context.log,
        kernel_log=settings.kernel_log, library=settings.nvml_library, period=settings.sample_seconds,
        simulated=settings.simulated,
    )  # fmt: skip
    incidents = IncidentRecorder(context, sources, loops, members.loops)
    rules = StartRules(
        foreign_memory=settings.foreign_memory_mib * MIB,
        unowned_memory=settings.unowned_memory_mib * MIB,
        require_nvml=settings.require_nvml,
        require_fabric=settings.require_fabric,
        visible=None if settings.simulated else os.environ.get("CUDA_VISIBLE_DEVICES"),
        other_accelerators=bool(_count_other_accelerators()),
    )
    watch = GpuWatch(
        context, sources, loops, members.loops, on_change, incidents.on_finding_opened,
        canaries=settings.canary != "off" and not settings.simulated,
        canary_seconds=settings.canary_seconds, rules=rules,
    )  # fmt: skip
    incidents.uses = watch.uses
    incidents.records = lambda: watch.records()[0]
    watch.on_close = incidents.close
    context.gpus = watch
    members.watch_gpus(watch)
    return watch
