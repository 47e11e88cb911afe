"""Chooses between podman and Docker on a host that has both."""

import re
import subprocess
from functools import cache
from pathlib import Path

from infctl_daemon.proc.oci_arguments import has_nvidia_gpus

_CDI_FOLDERS = ("etc/cdi", "var/run/cdi")
_PODMAN_WITH_CDI = (4, 1)
_PODMAN_WITH_CDI_0_7 = (5, 1)
_VERSION_DEADLINE = 5.0  # it only prints a line


@cache  # a launch must be removed by the runtime that started it
def choose_runtime(root: Path = Path("/")) -> str:
    """Return "podman", unless it could not give a container this host's NVIDIA GPUs."""
    if not has_nvidia_gpus(root / "dev"):
        return "podman"
    try:
        files = [file.read_bytes() for folder in _CDI_FOLDERS for file in (root / folder).glob("*") if file.is_file()]
        podman = _parse_version(subprocess.check_output(["podman", "--version"], timeout=_VERSION_DEADLINE))
    except OSError, subprocess.SubprocessError:
        return "docker"
    for content in files:
        cdi = _parse_version(content.partition(b"cdiVersion")[2])
        needed = _PODMAN_WITH_CDI_0_7 if cdi >= (0, 7) else _PODMAN_WITH_CDI
        if b"nvidia.com/gpu" in content and podman >= needed:
            return "podman"
    return "docker"


def _parse_version(text: bytes) -> tuple[int, ...]:
    match = re.search(rb"(\d+)\.(\d+)", text)
    return tuple(map(int, match.groups())) if match else ()
