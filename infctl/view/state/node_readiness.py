"""Checks a node's recorded status for problems that block new launches."""

from infctl.view.state.snapshot import Snapshot


def unfit(snapshot: Snapshot, node: str) -> list[str]:
    """Return the problems as sentences; empty for a healthy node."""
    if node not in snapshot.node_leases:
        return ["its daemon is not responding"]
    status = snapshot.node_status.get(node)
    if status is None:
        return ["its daemon has not reported its status yet"]
    return [
        f"gpu/{gpu.name} is {gpu.state}{f' ({gpu.reason})' if gpu.reason else ''}"
        for gpu in status.gpus
        if gpu.held and not gpu.check_due  # the daemon runs a due check itself before the first launch
    ]


def host_conditions(snapshot: Snapshot, node: str) -> list[tuple[str, str]]:
    """Return the message and hint of each condition that can stop a launch on a responding node."""
    status = snapshot.node_status.get(node)
    if status is None or node not in snapshot.node_leases:
        return []
    return [
        (str(condition.get("message", "")), str(condition.get("hint", "")))
        for condition in status.conditions
        if condition.get("status") == "False" and condition.get("type") != "GpuHealth"  # launches do without that
    ]
