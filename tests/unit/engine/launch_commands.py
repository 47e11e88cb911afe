"""A group's spec, and the engine command that is built from it."""

from pathlib import Path
from typing import Any

from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine import argv


def spec(**other: Any) -> GroupSpec:
    base: dict[str, Any] = {
        "name": "a",
        "pool": "p",
        "node": "n1",
        "model_path": "/models/m",
        "max_running": 8,
        "max_queued": 16,
    }
    return GroupSpec(**(base | other))


def build(group: GroupSpec, served: str = "tiny", **other: Any) -> argv.EngineCommand:
    return argv.build(
        group,
        served_model=served,
        revision="abc",
        launch="a-22222222",
        port=12000,
        rendezvous=12261,
        config=Path("/run/infctl/keys/a.yaml"),
        **other,
    )
