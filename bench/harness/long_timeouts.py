"""A cluster with long timeouts, so that a benchmark that saturates the CPU does not trigger failure detection."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from tests.support.clusters.cluster import BIN, Cluster, running

LIMITS = """\
apiVersion: infctl/v1
kind: {kind}
limits: {{probeSeconds: 20, loadsPollSeconds: 10, stallSeconds: 60, leaseTtlSeconds: 90, resumeWindowSeconds: 180}}
"""


def tolerant_cluster(folder: Path, groups: tuple[str, ...] = (), **more: Any) -> AbstractAsyncContextManager[Cluster]:
    """Start a cluster as `running` does, with long timeouts and one rank per group."""
    node = folder / "NodeConfig.yaml"
    node.write_text(LIMITS.format(kind=node.stem))
    flags = ("--config", str(node))
    return running(folder, groups, tp=1, gateway=gateway_command(folder), daemon=flags, patience=90, **more)


def gateway_command(folder: Path) -> tuple[str, ...]:
    """Return the command that starts a gateway with long timeouts."""
    file = folder / "GatewayConfig.yaml"
    file.write_text(LIMITS.format(kind=file.stem))
    return str(BIN / "infctl-gateway"), "--config", str(file)
