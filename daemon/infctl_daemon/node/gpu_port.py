"""The interface through which the rest of the daemon uses GPU monitoring, and a no-op implementation."""

from collections.abc import Sequence, Set
from typing import Protocol

from infctl.store.records.cluster import GroupSpec


class GpuPort(Protocol):
    async def refuse(self, spec: GroupSpec, *, faults_only: bool = False) -> str:
        """Return why the group cannot start on this host's GPUs now, or ""."""

    def as_indexes(self, names: Sequence[str], *, in_image: bool) -> list[str]:
        """Return indexes for GPUs where that is safe. With UUIDs, SGLang 0.5 loses its fast all-reduce."""

    def count(self) -> int:
        """Return how many GPUs the host has; 0 if that is unknown."""

    def refuse_standby(self, spec: GroupSpec) -> str:
        """Return why no standby may keep the group's GPUs open now, or ""."""

    def is_held_by(self, group: str, pids: Set[int]) -> bool:
        """Check whether these processes of a group hold GPU memory. On its GPUs, memory without an owner counts."""

    def xid_of(self, pid: int) -> int | None:
        """Return the Xid that recently named this process, if any."""

    def clear(self, pci: str, finding: str, actor: str, reason: str) -> str:
        """Close a GPU's findings for an operator. Return an error message, or ""."""

    def inject_xid(self, pci: str, actor: str) -> str:
        """Simulate a GPU falling off the bus, for a drill. Return an error message, or ""."""

    def clear_injected_xid(self, pci: str) -> None:
        """Revert a drill's GPU fault."""

    def remote_suspicion_changed(self, group: str, launch: str) -> None:
        """Handle a change in another host's GPU suspicions about the launch."""


class NoGpus:
    async def refuse(self, spec: GroupSpec, *, faults_only: bool = False) -> str:
        return ""

    def as_indexes(self, names: Sequence[str], *, in_image: bool) -> list[str]:
        return list(names)

    def count(self) -> int:
        return 0

    def refuse_standby(self, spec: GroupSpec) -> str:
        return ""

    def is_held_by(self, group: str, pids: Set[int]) -> bool:
        return False

    def xid_of(self, pid: int) -> int | None:
        return None

    def clear(self, pci: str, finding: str, actor: str, reason: str) -> str:
        return "GPU monitoring is off on this node"

    def inject_xid(self, pci: str, actor: str) -> str:
        return "GPU monitoring is off on this node"

    def clear_injected_xid(self, pci: str) -> None:
        return None

    def remote_suspicion_changed(self, group: str, launch: str) -> None:
        return None
