"""What tests boot as root cannot change the host's settings. Nothing here tries to: the checks only read."""

import os
import subprocess

import psutil
import pytest

from tests.support.needs import need
from tests.support.processes import real_systemd
from tests.support.processes.host_settings import find_host_access
from tests.support.processes.podman import private_podman

pytestmark = [pytest.mark.root]


def test_an_unguarded_process_is_reported():
    need(real_systemd.why_not())
    access = find_host_access(os.getpid())
    assert "uts namespace" in access
    assert ("/proc/sys" in access) == os.access("/proc/sys/kernel/core_pattern", os.W_OK)


def test_systemd_does_not_start_with_host_access(tmp_path, monkeypatch):
    """The guards stay in place; only the finding is made up."""
    need(real_systemd.why_not())
    monkeypatch.setattr(real_systemd, "find_host_access", lambda pid: [psutil.Process(pid).name()])
    with (
        pytest.raises(AssertionError, match=r"could change the host.*boot_systemd"),
        real_systemd.real_systemd(tmp_path),
    ):
        pass


@pytest.mark.parametrize("unit", ["init.scope", "systemd-journald.service"])
def test_booted_systemd_has_no_host_access(systemd, unit):
    assert find_host_access(systemd.pids(unit)[0]) == []


def test_a_command_in_systemd_has_no_host_access(systemd):
    argv = systemd.command("sh", "-c", "echo ready; read line")
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as nsenter:
        assert nsenter.stdout.readline() == b"ready\n"
        (shell,) = psutil.Process(nsenter.pid).children()
        assert find_host_access(shell.pid) == []


def test_systemd_has_its_own_device_nodes(systemd):
    init = systemd.pids("init.scope")[0]
    assert not os.path.samefile(f"/proc/{init}/root/dev/null", "/dev/null")


def test_a_container_has_no_host_access():
    with private_podman() as podman:
        image = podman.import_image("localhost/idle")
        container = podman.run("run", "--detach", "--uts=host", image, "sleep", "600")
        assert find_host_access(int(podman.run("inspect", "--format={{.State.Pid}}", container))) == []
