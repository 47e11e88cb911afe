"""A cluster with long timeouts, so that a benchmark that saturates the CPU does not trigger failure detection."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import yaml

from tests.support.clusters.cluster import BIN, Cluster, running

LIMITS = {"probeSeconds": 20, "loadsPollSeconds": 10, "stallSeconds": 60, "leaseTtlSeconds": 90,
          "resumeWindowSeconds": 180}  # fmt: skip
Settings = dict[str, Any] | None


def tolerant_cluster(
    folder: Path, groups: tuple[str, ...] = (), *, gateway: Settings = None, node: Settings = None, **more: Any
) -> AbstractAsyncContextManager[Cluster]:
    """Start a cluster as `running` does, with long timeouts and one rank per group."""
    flags = _write_config(folder, "NodeConfig", node)
    return running(folder, groups, tp=1, gateway=gateway_command(folder, gateway), daemon=flags, patience=90, **more)


def gateway_command(folder: Path, settings: Settings = None) -> tuple[str, ...]:
    """Return the command that starts a gateway with long timeouts."""
    return str(BIN / "infctl-gateway"), *_write_config(folder, "GatewayConfig", settings)


def _write_config(folder: Path, kind: str, settings: Settings) -> tuple[str, str]:
    file = folder / f"{kind}.yaml"
    file.write_text(yaml.safe_dump({"apiVersion": "infctl/v1", "kind": kind, "limits": LIMITS, **(settings or {})}))
    return "--config", str(file)
