"""What a deleted group left on a host is removed after the configured time, and nothing else is."""

import time

import pytest

from infctl_daemon.node.groups.cleanup import Cleanup
from infctl_daemon.node.launch_lock import LaunchLock
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.state_file import GroupState, StateFile


def write_leftovers(folder, group, **state):
    launch = f"{group}-aaaaaaaa"
    StateFile(folder).write(GroupState(group=group, launch=launch, **state))
    exit_records.write(folder, exit_records.ExitRecord(group=group, launch=launch, ended_at="now"))
    (folder / "logs").mkdir(exist_ok=True)
    exit_records.log_path(folder, launch).write_text("output")


def files(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("logs", [True, False])
def test_only_the_files_of_a_long_deleted_group_are_removed(tmp_path, logs):
    write_leftovers(tmp_path, "a-b")
    write_leftovers(tmp_path, "running", stage="started")
    others = files(tmp_path) | {"deleted/running"}
    write_leftovers(tmp_path, "a")
    cleanup = Cleanup(3600, logs)
    deleted = {"a", "running"}
    for later in (0, 3000):
        cleanup.sweep(tmp_path, deleted, time.time() + later)
        assert "groups/a.json" in files(tmp_path)
    cleanup.sweep(tmp_path, deleted, time.time() + 3601)
    assert files(tmp_path) == others | (set() if logs else {"logs/a-aaaaaaaa.log"})


def test_a_launch_that_never_spawned_keeps_no_files(tmp_path):
    write_leftovers(tmp_path, "a", stage="claimed")
    lock = LaunchLock()
    lock.register("a", "a-aaaaaaaa")
    for later in (0, 61):
        Cleanup(60).sweep(tmp_path, {"a"}, time.time() + later, lock)
    assert "groups/a.json" in files(tmp_path)
    lock.leave("a", "a-aaaaaaaa")
    Cleanup(60).sweep(tmp_path, {"a"}, time.time() + 61, lock)
    assert not files(tmp_path)


def test_a_kept_log_does_not_restart_the_cleanup(tmp_path):
    write_leftovers(tmp_path, "a")
    for later in (0, 61, 122):
        Cleanup(60, logs=False).sweep(tmp_path, {"a"}, time.time() + later)
    assert files(tmp_path) == {"logs/a-aaaaaaaa.log"}


def test_a_group_that_is_created_again_keeps_its_files(tmp_path):
    write_leftovers(tmp_path, "a")
    before = files(tmp_path)
    Cleanup(60).sweep(tmp_path, {"a"}, time.time())
    Cleanup(60).sweep(tmp_path, set(), time.time() + 61)
    assert files(tmp_path) == before
