"""Defaults of the node daemon, kept apart so that a daemon without a config file does not load pydantic."""

import socket
from dataclasses import dataclass, field
from typing import Literal

from infctl.config.host_address import LOOPBACK

CLEANUP_AFTER_SECONDS = 86_400
CLEANUP_LOGS = True
IMAGE_RUNTIME: Literal["auto"] = "auto"
SGLANG_LINK = "/opt/infctl/sglang"  # to what `--install-sglang` has installed, whatever its version and build
SGLANG_PYTHON = f"{SGLANG_LINK}/bin/python"


def default_node_name() -> str:
    """Return the first label of the host name as a valid name."""
    label = socket.gethostname().split(".")[0].lower().replace("_", "-").strip("-.")
    return label or "node"


@dataclass(frozen=True)
class NodeDefaults:
    """The settings of node.yaml that have a flag. It stands in for the file if there is none."""

    cluster: str = "default"
    node: str = field(default_factory=default_node_name)
    address: str = LOOPBACK
    state_dir: str = "/var/lib/infctl/node"
    run_dir: str = "/run/infctl/node"
    stop_groups_on_exit: bool = False
    log_level: Literal["info"] = "info"


@dataclass(frozen=True)
class GpuSettings:
    """The `gpu` section of node.yaml. `simulated` is a number of fake GPUs to watch instead."""

    watch: Literal["auto", "on", "off"] = "auto"
    kernel_log: str = "/dev/kmsg"
    nvml_library: str = ""
    sample_seconds: float = 5.0
    canary: Literal["auto", "off"] = "auto"
    simulated: int = 0
    canary_seconds: float = 60.0
    foreign_memory_mib: int = 1024
    unowned_memory_mib: int = 2048
    require_nvml: bool = True
    require_fabric: bool = True
