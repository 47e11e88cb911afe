"""Long timers for clusters in which a pause caused by a busy machine must not count as a fault."""

import json
import os
import sys
from pathlib import Path
from typing import Any

from tests.simulation.system.kernel import FIRST_PID

LIMITS = {"stallSeconds": 20, "leaseTtlSeconds": 40}
SHORT_LEASE = {"stallSeconds": 9, "leaseTtlSeconds": 10}  # for a test that waits for a lease to expire


def is_simulated() -> bool:
    return os.getpid() >= FIRST_PID


def unless_simulated(limits: dict[str, float]) -> dict[str, float]:
    """Virtual time is neither slow nor busy, so there the default timers apply."""
    return {} if is_simulated() else limits


def lenient_timers(folder: Path, limits: dict[str, float] = LIMITS, **node: object) -> dict[str, Any]:
    """What `running` is to be given beside the rest; `node`: more of node.yaml."""
    head = {"apiVersion": "infctl/v1", "limits": limits}
    (folder / "node.yaml").write_text(json.dumps({**head, "kind": "NodeConfig", **node}))
    (folder / "gateway.yaml").write_text(json.dumps({**head, "kind": "GatewayConfig"}))
    gateway = (str(Path(sys.executable).with_name("infctl-gateway")), "--config", str(folder / "gateway.yaml"))
    return {"daemon": ("--config", str(folder / "node.yaml")), "gateway": gateway}
