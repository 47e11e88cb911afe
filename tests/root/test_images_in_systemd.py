"""The daemon's hardened unit forbids what podman needs, yet it runs an engine from an image."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from infctl.store.records.images import ImageSpec
from tests.support.clusters.noded import CALM, Cluster, Noded, model
from tests.support.needs import need
from tests.support.processes.podman import private_podman
from tests.support.processes.real_systemd import read_only_folders, real_systemd, why_not
from tests.support.store.etcd import BINARIES, live_etcd, store_on

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

IMAGE = "localhost/engine:1"


def copy_podman(systemd, podman):
    """Give the booted system this host's podman, with its configuration and images."""
    programs = [*map(shutil.which, ("podman", "conmon", "crun")), "/usr/libexec/podman/catatonit"]
    libraries = re.findall(r"=> (/\S+)", subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout)
    paths = {*programs, *(str(Path(path).parent.resolve() / Path(path).name) for path in libraries), "/etc/containers"}
    for arguments in (["--dereference", *paths], [podman.folder]):
        archive = subprocess.run(["tar", "-c", *arguments], capture_output=True, check=True).stdout
        subprocess.run(systemd.command("tar", "-xC", "/", "--skip-old-files"), input=archive, check=True)
    systemd.run("cp", *podman.env.values(), "/etc/containers")


async def test_image_under_the_installed_unit(tmp_path):
    need(why_not())
    with private_podman(*read_only_folders()) as podman, real_systemd(tmp_path / "host") as systemd:
        podman.import_image(IMAGE)
        copy_podman(systemd, podman)
        model(systemd.shared / "model")
        async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd, store_on(etcd.endpoint) as store:
            config = {"node": "n1", "endpoints": [etcd.endpoint], "limits": CALM, "engineUser": "infctl-engine"}
            systemd.write("/etc/infctl/node.yaml", json.dumps(config | {"readApi": {"listen": "127.0.0.1:0"}}))
            systemd.run("infctl-noded", "install")
            systemd.run("systemctl", "start", "infctl-noded")
            cluster = Cluster(etcd, store, Noded(tmp_path, etcd.endpoint), Path("/srv/shared/model"))
            await cluster.apply(cluster.spec(python=None, image=ImageSpec(name=IMAGE)))
            try:
                first = await cluster.status(phase="ready")
                systemd.run("systemctl", "restart", "infctl-noded")
                systemd.run("sh", "-c", f"kill -KILL {first.pid}")
                second = await cluster.ready(not_launch=first.launch)
            finally:
                print(systemd.journal("infctl-noded.service"))
            (container,) = systemd.run("podman", "ps", "--all", "--format={{.Names}}").stdout.split()
            assert second.launch in container
            assert first.launch not in systemd.run("systemctl", "list-units", "--all", "--plain", "infctl-*").stdout
