"""The daemon's state file survives crashes, is private, and never lowers a generation."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from infctl.domain.errors import UsageError
from infctl_daemon.proc import procfs
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.state_file import GroupState, RecordedProcess, StateFile, write_durably


def state(**fields: object) -> GroupState:
    return GroupState(group="a", **fields)  # type: ignore[arg-type]


def test_state_round_trip(tmp_path: Path) -> None:
    written = state(
        generation=3, launch="a-22222222", port=12000, processes=[RecordedProcess(10, 99, "sglang::detokenizer")]
    )
    StateFile(tmp_path).write(written)
    reopened = StateFile(tmp_path)
    assert reopened.read("a") == written
    assert reopened.groups() == ["a"]
    assert reopened.read("b") == GroupState(group="b")


def test_the_generation_never_falls(tmp_path: Path) -> None:
    file = StateFile(tmp_path)
    file.write(state(generation=5, launch="new"))
    file.write(state(generation=2, launch="old"))
    assert file.read("a").generation == 5


def test_a_torn_or_foreign_file_counts_as_none(tmp_path: Path) -> None:
    file = StateFile(tmp_path)
    file.write(state(generation=5))
    (tmp_path / "groups" / "a.json").write_bytes(b'{"group": "a", "gener')
    assert file.read("a") == GroupState(group="a")


def test_a_crash_before_the_rename_leaves_the_old_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "x"
    write_durably(path, b"old")

    def crash(*_: object) -> None:
        raise OSError("power")

    monkeypatch.setattr(os, "replace", crash)
    with pytest.raises(OSError, match="power"):
        write_durably(path, b"new")
    assert path.read_bytes() == b"old"


def test_files_are_private_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        write_durably(tmp_path / "keys" / "k.yaml", b"secret")
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "keys" / "k.yaml").stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "keys").stat().st_mode) == 0o700


def test_processes_of_another_boot_are_no_leftovers(tmp_path: Path) -> None:
    file = StateFile(tmp_path)
    processes = [RecordedProcess(10, 99), RecordedProcess(11, 100)]
    file.write(state(boot_id="another boot", processes=processes))
    assert file.leftovers("a") == ()
    file.write(state(boot_id=procfs.boot_id(), processes=processes))
    assert [p.ident for p in file.leftovers("a")] == [ProcessId(10, 99), ProcessId(11, 100)]


def test_a_name_that_would_leave_the_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError):
        StateFile(tmp_path).read("../../etc/passwd")


def test_threads_that_write_one_file_at_once_all_succeed(tmp_path):
    """Two groups of one model both store the receipt of its download."""
    path = tmp_path / "receipt"
    contents = [bytes([n]) * 1000 for n in range(40)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda data: write_durably(path, data), contents))
    assert path.read_bytes() in contents and list(tmp_path.iterdir()) == [path]


def test_removal_includes_an_interrupted_write(tmp_path, monkeypatch):
    state_file = StateFile(tmp_path)
    state_file.write(GroupState(group="ab"))
    monkeypatch.setattr(os, "replace", lambda *_: None)  # the daemon is killed before the rename
    state_file.write(GroupState(group="a"))
    state_file.remove("a")
    assert os.listdir(tmp_path / "groups") == ["ab.json"]
