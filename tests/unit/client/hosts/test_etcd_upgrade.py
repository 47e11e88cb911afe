"""Upgrading a host's etcd, with real files and downloads. systemd and the members are stand-ins."""

import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from infctl.adapters.etcd.admin import EtcdMember
from infctl.adapters.etcd_binary import read_version
from infctl.client.hosts import etcd_member
from infctl.client.hosts.registry import peer_url
from infctl.domain.errors import ConfigError, Conflict, StartFailed, StoreUnavailable
from tests.support.store.etcd_mirror import serve_mirror, write_etcd

OWN = "127.0.0.1"
STATE = SimpleNamespace(address=OWN, is_control=True, cluster=SimpleNamespace(name="default"))


class Cluster:
    """`running` has each member's version, or None while it is down."""

    def __init__(self, programs, mirror):
        self.programs = programs
        self.mirror = mirror
        self.running = dict.fromkeys((OWN, "127.0.0.2", "127.0.0.3"), "3.5.16")
        self.broken_version = ""
        self.restarts = 0
        self.lines = []

    def connect(self, _, addresses):
        version = self.running[addresses[0]]
        registry = AsyncMock()
        registry.store.get.side_effect = None if version else StoreUnavailable("connection refused")
        registry.store.status.return_value.version = version
        registry.admin.members.return_value = [EtcdMember(1, "", (), (peer_url(a),), False) for a in self.running]
        return registry

    async def run(self, *argv):
        assert argv == ("systemctl", "restart", "etcd")
        self.restarts += 1
        version = read_version(self.programs / "etcd").version_text
        self.running[OWN] = None if version == self.broken_version else version

    def list_installed(self):
        return {name: read_version(self.programs / name).version_text for name in os.listdir(self.programs)}

    async def upgrade(self):
        await etcd_member.upgrade(STATE, self.lines.append)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    for name in ("etcd", "etcdctl"):
        write_etcd(tmp_path / "programs" / name, "3.5.16")
    with serve_mirror(tmp_path / "mirror") as mirror:
        cluster = Cluster(tmp_path / "programs", mirror)
        mirror.publish("3.5.36", ("etcd", "etcdctl"))
        folders = dict.fromkeys(("XDG_CACHE_HOME", "TMPDIR", "PATH"), str(tmp_path))
        for name, value in {"INFCTL_ETCD_MIRROR": mirror.url, "INFCTL_ETCD": "", "no_proxy": "*", **folders}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr("infctl.adapters.etcd_binary.etcd_beside", lambda: None)
        monkeypatch.setattr(etcd_member, "PROGRAMS", cluster.programs)
        monkeypatch.setattr(etcd_member, "STEP_SECONDS", 0.0)
        monkeypatch.setattr(etcd_member, "Registry", cluster.connect)
        monkeypatch.setattr(etcd_member.units, "run", cluster.run)
        yield cluster


async def test_a_member_is_restarted_once(cluster):
    await cluster.upgrade()
    await cluster.upgrade()
    assert (cluster.running[OWN], cluster.restarts) == ("3.5.36", 1)
    assert cluster.list_installed() == {"etcd": "3.5.36", "etcdctl": "3.5.36"}
    assert cluster.lines == ["upgrading etcd from 3.5.16 to 3.5.36"]


async def test_nothing_happens_without_a_later_release(cluster, monkeypatch):
    monkeypatch.setenv("INFCTL_ETCD_MIRROR", "off")
    await cluster.upgrade()
    assert (cluster.restarts, cluster.lines) == (0, [])


async def test_a_release_that_does_not_become_healthy_is_taken_back(cluster):
    cluster.broken_version = "3.5.36"
    with pytest.raises(StartFailed, match="taken back"):
        await cluster.upgrade()
    assert cluster.running[OWN] == "3.5.16"
    assert cluster.list_installed() == {"etcd": "3.5.16", "etcdctl": "3.5.16"}


async def test_a_restart_never_costs_the_quorum(cluster):
    cluster.running["127.0.0.3"] = None
    with pytest.raises(Conflict, match=r"127\.0\.0\.3 is down"):
        await cluster.upgrade()
    assert (cluster.restarts, cluster.list_installed()["etcd"]) == (0, "3.5.16")
    cluster.running |= dict.fromkeys(("127.0.0.4", "127.0.0.5"), "3.5.16")
    await cluster.upgrade()
    assert cluster.running[OWN] == "3.5.36"


async def test_the_only_member_is_left_to_the_operator_to_restart(cluster):
    cluster.running = {OWN: "3.5.16"}
    await cluster.upgrade()
    assert (cluster.restarts, cluster.list_installed()["etcd"]) == (0, "3.5.36")
    assert "systemctl restart etcd" in cluster.lines[0]


async def test_another_minor_version_is_refused(cluster, tmp_path, monkeypatch):
    for name in ("etcd", "etcdctl", "etcdutl"):
        write_etcd(tmp_path / "next" / name, "3.6.12")
    monkeypatch.setenv("INFCTL_ETCD", str(tmp_path / "next/etcd"))
    with pytest.raises(ConfigError, match=r"is etcd 3\.6\.12"):
        await cluster.upgrade()
    assert (cluster.restarts, cluster.list_installed()["etcd"]) == (0, "3.5.16")
