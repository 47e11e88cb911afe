"""A daemon reports what its host lacks, only when that changes, and also while a mount hangs."""

import os
import resource
import threading
from types import SimpleNamespace

import psutil
import pytest

from infctl_daemon.node import host_conditions
from infctl_daemon.node.host_conditions import HostConditions
from infctl_daemon.proc import host_checks


async def test_hung_mount_takes_one_thread_and_hides_nothing(monkeypatch, tmp_path):
    monkeypatch.setattr(host_conditions, "HUNG_SECONDS", 1.0)
    mounted = threading.Event()
    threads = []
    changes = []

    def read_mount():
        threads.append(threading.current_thread())
        mounted.wait(60)

    probes = {("Model", "/mnt"): read_mount, ("Engine", "py"): lambda: host_checks.check_interpreter(f"{tmp_path}/py")}
    host = HostConditions(lambda: probes, lambda: changes.append([entry["reason"] for entry in host.conditions]))
    for _ in range(3):
        await host.refresh()
    assert changes == [["InterpreterMissing", "NotResponding"]]
    assert [thread.daemon for thread in threads] == [True]
    mounted.set()
    threads[0].join()
    await host.refresh()
    assert changes[1:] == [["InterpreterMissing"]]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [({}, None), ({"f_bavail": 1}, "LowSpace"), ({"f_favail": 1}, "LowInodes"), ({"f_files": 0, "f_favail": 0}, None)],
)
def test_space_and_inodes(monkeypatch, tmp_path, fields, reason):
    disk = dict.fromkeys(("f_blocks", "f_bavail", "f_frsize", "f_files", "f_favail"), 4096) | fields
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(**disk))
    problem = host_checks.check_folder(tmp_path / "not-created-yet", host_checks.MIB)
    assert (problem and problem.reason) == reason
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("limit", "is_near"), [("max", False), ("1000", False), ("100", True)])
def test_pid_limit(tmp_path, limit, is_near):
    (tmp_path / "pids.max").write_text(limit)
    (tmp_path / "pids.current").write_text("95")
    assert bool(host_checks.check_processes(tmp_path)) == is_near


@pytest.mark.parametrize(("limits", "is_low"), [((65536, 65536), False), ((1024, 1024), True), ((3, 65536), True)])
def test_file_limit(monkeypatch, limits, is_low):
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    assert bool(host_checks.check_open_files()) == is_low


def test_low_memory(monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=host_checks.MIB))
    assert host_checks.check_memory().reason == "LowMemory"
