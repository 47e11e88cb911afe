"""A fault that a drill asks a node daemon to inject, and its encoding as intent parameters."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

LONGEST_S = 120.0


class DaemonFaultKind(StrEnum):
    XID_79 = "xid-79"  # the GPU at `pci` appears to fall off the bus for `seconds`
    KILL_RANK = "kill-rank"  # one rank of `launch`; the daemon reacts as to any crash
    KILL_WORKER = "kill-worker"  # all of its serving processes
    PAUSE_KV_INDEX = "pause-kv-index"  # no KV feed of the node answers for `seconds`


@dataclass(frozen=True, slots=True)
class DaemonFault:
    """`target` is the address of a group, or of a GPU on `node`."""

    fault: DaemonFaultKind
    target: str
    node: str = ""
    pci: str = ""
    launch: str = ""
    seconds: float = 0.0

    def parameters(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if name not in ("target", "node")}


def read_order(target: str, parameters: Mapping[str, Any]) -> DaemonFault | str:
    """Parse intent parameters; return an error message if they are invalid."""
    fault, pci, launch, seconds = (parameters.get(name) for name in ("fault", "pci", "launch", "seconds"))
    if fault not in set(DaemonFaultKind):
        return f"daemons cannot inject the fault {fault!r}"
    if not isinstance(pci, str) or not isinstance(launch, str) or not isinstance(seconds, int | float):
        return "a drill fault needs a target and a duration"
    order = DaemonFault(DaemonFaultKind(fault), target, "", pci, launch, float(seconds))
    if order.fault is DaemonFaultKind.XID_79 and not (target.startswith("gpu/") and pci and 0 < seconds <= LONGEST_S):
        return f"{fault} needs a GPU and a duration of at most {LONGEST_S:g} s"
    if order.fault is not DaemonFaultKind.XID_79 and not (target.startswith("group/") and launch):
        return f"{fault} needs a launch of a group"
    if order.fault is DaemonFaultKind.PAUSE_KV_INDEX and not 0 < seconds <= LONGEST_S:
        return f"{fault} needs a duration of at most {LONGEST_S:g} s"
    return order
