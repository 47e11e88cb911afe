"""Puts the plugin `infctl_engine` on an engine's path, without installing anything into the engine's environment."""

import os
from collections.abc import Mapping
from importlib import resources
from pathlib import Path

from infctl import __version__
from infctl.store.records.cluster import GroupSpec

NAME = "infctl"  # of the entry point, as SGLANG_PLUGINS lists it
_PACKAGE = "infctl_engine"
# Read now: after an upgrade in place, the files on disk are no longer those of this daemon.
_FILES = {
    **{f"{_PACKAGE}/{f.name}": f.read_bytes() for f in resources.files(_PACKAGE).iterdir() if f.name.endswith(".py")},
    f"{_PACKAGE}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {_PACKAGE}\nVersion: {__version__}\n".encode(),
    f"{_PACKAGE}.dist-info/entry_points.txt": f"[sglang.srt.plugins]\n{NAME} = {_PACKAGE}:install\n".encode(),
}


def why_off(spec: GroupSpec) -> str:
    """Return why the group's specification rules the plugin out, or ""."""
    if not spec.engine_plugin:
        return "spec.enginePlugin is false"
    allowed = spec.env.get("SGLANG_PLUGINS")
    if allowed and NAME not in (name.strip() for name in allowed.split(",")):
        return f"SGLANG_PLUGINS in spec.env does not list {NAME}"
    return ""


def provide(folder: Path, env: Mapping[str, str]) -> dict[str, str]:
    """Write the plugin into a new folder that any user can read, and return `env` with that folder on the path."""
    for name, content in _FILES.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    return {**env, "PYTHONPATH": os.pathsep.join(filter(None, (str(folder), env.get("PYTHONPATH"))))}
