"""Defaults of the node daemon, kept apart so that a daemon without a config file does not load pydantic."""

from __future__ import annotations

import socket

STATE_DIR = "/var/lib/infctl/node"
RUN_DIR = "/run/infctl/node"


def default_node_name() -> str:
    """Return the first label of the host name as a valid name."""
    label = socket.gethostname().split(".")[0].lower().replace("_", "-").strip("-.")
    return label or "node"
