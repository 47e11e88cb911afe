"""A podman with storage of its own, and base images that need no registry.

An image holds only a few links. Its programs are the host's, which podman's configuration mounts read-only.
"""

import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.needs import need

CHECKOUT = Path(__file__).parents[3]
HOST_FOLDERS = ("/usr", "/etc/alternatives", sys.base_prefix, sys.prefix, CHECKOUT / "infctl", CHECKOUT / "daemon")
# crun supports no hybrid cgroups, so it gets a mount namespace with version 2 alone. Containers stay in our cgroups.
# It is a bind mount, because mounting cgroup2 again resets the host's options, such as nsdelegate.
CRUN = """#!/bin/sh
export PATH=/usr/bin:/bin
[ -d /sys/fs/cgroup/unified ] || exec crun "$@"
exec unshare --mount sh -c 'mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup && exec crun "$@"' crun "$@"
"""


class Podman:
    """Processes that have `env` use this podman's storage. Every container sees `volumes`."""

    def __init__(self, folder: Path, host_folders: Sequence[str | Path]) -> None:
        self.folder = folder
        self.volumes = sorted({f"{path}:{path}:ro" for path in host_folders})
        self.env = {
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
            "CONTAINERS_REGISTRIES_CONF": str(folder / "registries.conf"),
        }
        (folder / "crun").write_text(CRUN)
        (folder / "crun").chmod(0o755)
        max_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        (folder / "containers.conf").write_text(f"""
[containers]
cgroups = "disabled"
cgroupns = "host"
netns = "host"
log_driver = "none"
pids_limit = 0
default_sysctls = []
default_ulimits = ["nofile={max_files}:{max_files}", "nproc=16384:16384"]
volumes = {json.dumps(self.volumes)}
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "{folder}/tmp"
[engine.runtimes]
crun = ["{folder}/crun"]
[network]
network_config_dir = "{folder}/networks"
""")
        (folder / "storage.conf").write_text(
            f'[storage]\ndriver = "vfs"\ngraphroot = "{folder}/storage"\nrunroot = "{folder}/run"\n'
        )
        (folder / "registries.conf").write_text('[[registry]]\nlocation = "localhost"\nblocked = true\n')

    def run(self, *arguments: str | Path) -> str:
        """Run a podman command that must succeed, and return its output."""
        result = subprocess.run(
            ["podman", *arguments], env=os.environ | self.env, capture_output=True, text=True, timeout=600
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def import_image(self, name: str, python: str | Path = sys.executable, **env: str) -> str:
        """Create an image with these variables, whose `python3` is the one beside `python`. Return its id."""
        root = Path(tempfile.mkdtemp(dir=self.folder))
        root.chmod(0o755)
        for folder in ("etc", "root", "tmp"):
            (root / folder).mkdir()
        (root / "root/prebuilt").write_text("of the image")
        (root / "tmp").chmod(0o1777)
        (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
        for link in ("bin", "sbin", "lib", "lib64"):
            (root / link).symlink_to(f"usr/{link}")
        with tarfile.open(root.with_suffix(".tar"), "w") as archive:
            archive.add(root, ".")
        variables = {"PATH": f"{Path(python).parent}:/usr/bin", **env}
        changes = [f"--change=ENV {variable}={value}" for variable, value in variables.items()]
        return self.run("import", "--quiet", *changes, root.with_suffix(".tar"), name)

    def list_containers(self) -> list[str]:
        """Return the names of all containers, running or not."""
        return sorted(self.run("ps", "--all", "--format={{.Names}}").split())


@contextlib.contextmanager
def private_podman(*host_folders: str | Path) -> Iterator[Podman]:
    """Yield a podman whose containers also see `host_folders`, and remove all that it stored."""
    need("" if shutil.which("podman") and os.geteuid() == 0 else "needs root and podman: run `make podman`")
    with tempfile.TemporaryDirectory(prefix="podman-", ignore_cleanup_errors=True) as folder:  # runroot must be short
        podman = Podman(Path(folder), [*HOST_FOLDERS, *host_folders])
        try:
            yield podman
        finally:
            podman.run("rm", "--all", "--force", "--time=0")
