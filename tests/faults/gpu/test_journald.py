"""The kernel log reader falls back to the journal when it cannot open /dev/kmsg. `journalctl` is faked."""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from infctl_daemon.gpu.kernel import journald as journal
from infctl_daemon.gpu.kernel.reader import KernelLog
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import EventLog, concerns, parse, split, until

pytestmark = pytest.mark.faults

PROGRAM = """#!{python}
import os, sys, time
folder = {folder!r}
with open(folder + "/runs", "a") as runs:
    runs.write(" ".join(sys.argv[1:]) + "|" + str(os.getpid()) + "\\n")
sys.stderr.write("a hint of journald\\n")
if os.path.exists(folder + "/fails"):
    sys.exit("Failed to seek to cursor: Invalid argument")
done = 0
while True:
    with open(folder + "/entries", "rb") as entries:
        entries.seek(done)
        data = entries.read()
    done += len(data)
    os.write(1, data)
    if os.path.exists(folder + "/ends"):
        sys.exit(3)
    time.sleep(0.02)
"""


class Journald:
    """`entries` are what it knows; each `xid` adds one."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        folder.mkdir()
        (folder / "entries").touch()
        program = folder / "journalctl"
        program.write_text(PROGRAM.format(python=sys.executable, folder=str(folder)))
        program.chmod(0o755)
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")

    def log_message(self, message: object, cursor: str, **more: Any) -> None:
        fields = {
            "__CURSOR": cursor,
            "__REALTIME_TIMESTAMP": str(int(time.time() * 1e6)),
            "__MONOTONIC_TIMESTAMP": str(int(time.monotonic() * 1e6)),
            "_TRANSPORT": "kernel",
            "SYSLOG_FACILITY": "0",
            "MESSAGE": message,
            **more,
        }
        self.write(json.dumps(fields).encode())

    def write(self, line: bytes) -> None:
        with open(self.folder / "entries", "ab") as entries:
            entries.write(line + b"\n")

    def xid(self, number: int, cursor: str, **more: Any) -> None:
        self.log_message(f"NVRM: Xid (00000000:05:00): {number}, pid=7, x", cursor, **more)

    @property
    def runs(self) -> list[tuple[str, int]]:
        file = self.folder / "runs"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(line.partition("|")[0], int(line.partition("|")[2])) for line in lines if "|" in line]


@pytest.fixture
def journald(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Journald:
    return Journald(tmp_path / "bin", monkeypatch)


def reader(folder: Path, received: EventLog) -> KernelLog:
    return KernelLog(
        str(folder / "no-such-device"), folder / "state", received.record, logs.get("test"),
        split=split, parse=parse, concerns=concerns, boot_id="one", pauses=(0.02, 0.1),
    )  # fmt: skip


async def test_entries_of_the_kernel_become_the_same_events(journald: Journald, tmp_path: Path) -> None:
    received = EventLog()
    journald.xid(31, "a")
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: received.xids == [31] and received.changes)
        assert (log.source, received.changes) == ("journal", [True])
        journald.xid(79, "b")
        await until(lambda: received.xids == [31, 79])
        assert [e.replayed for e in received.lines] == [True, False]
        assert abs(received.lines[1].at - time.time()) < 30
    finally:
        await log.close()
    (run,) = journald.runs
    assert "-k" in run[0] and "--boot" in run[0]
    assert not os.path.exists(f"/proc/{run[1]}")


async def test_only_what_the_kernel_wrote_counts(journald: Journald, tmp_path: Path) -> None:
    received = EventLog()
    journald.xid(1, "a", SYSLOG_FACILITY="1")
    journald.xid(2, "b", _TRANSPORT="syslog")
    journald.xid(3, "c", SYSLOG_FACILITY=["0", "1"])
    journald.write(b"\x00\xff junk {")
    journald.write(b"[]")
    journald.log_message(["one", "two"], "d")
    journald.log_message(list(b"NVRM: Xid (00000000:05:00): 48, pid=7, \xff"), "e")
    journald.log_message(None, "f")
    journald.xid(79, "g")
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: 79 in received.xids)
    finally:
        await log.close()
    assert received.xids == [48, 79]
    assert received.lost == 2


async def test_restart_resumes_after_cursor(journald: Journald, tmp_path: Path) -> None:
    received = EventLog()
    journald.xid(31, "a")
    first = reader(tmp_path, EventLog())
    first.start()
    await until(lambda: first.records == 1)
    await first.close()
    journald.xid(79, "b")
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: received.lines)
    finally:
        await log.close()
    assert "--cursor=a" in journald.runs[-1][0]
    assert [(e.line.xid, e.replayed) for e in received.lines] == [(79, False)]


async def test_a_cursor_that_the_journal_does_not_know_is_forgotten(journald: Journald, tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir()
    (state / "kernel-log.json").write_text('{"boot_id":"one","cursor":"gone"}')
    (journald.folder / "fails").touch()
    received = EventLog()
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: "Failed to seek" in log.trouble)
        (journald.folder / "fails").unlink()
        journald.xid(79, "a", __MONOTONIC_TIMESTAMP="1")
        await until(lambda: received.lines)
    finally:
        await log.close()
    assert "--cursor=gone" in journald.runs[0][0] and "--boot" in journald.runs[-1][0]
    assert [e.replayed for e in received.lines] == [True]


async def test_empty_journal_is_unhealthy(journald: Journald, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "FIRST_ENTRY_SECONDS", 0.2)
    received = EventLog()
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: received.changes == [False])
        assert "no kernel message" in log.trouble and not log.healthy
        journald.xid(79, "a")
        await until(lambda: log.healthy)
    finally:
        await log.close()
    assert received.changes == [False, True]


async def test_journalctl_exit_is_logged_and_restarted(journald: Journald, tmp_path: Path) -> None:
    received = EventLog()
    journald.xid(31, "a")
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: log.healthy)
        (journald.folder / "ends").touch()
        await until(lambda: "exited with 3: a hint of journald" in log.trouble or len(journald.runs) > 2)
        (journald.folder / "ends").unlink()
        journald.xid(79, "b")
        await until(lambda: 79 in received.xids)
    finally:
        await log.close()
    assert received.xids == [31, 79]
    assert False in received.changes


async def test_oversized_entry_is_counted_as_lost(journald: Journald, tmp_path: Path) -> None:
    received = EventLog()
    journald.write(b"x" * (3 << 20))
    journald.xid(79, "b")
    log = reader(tmp_path, received)
    log.start()
    try:
        await until(lambda: received.xids == [79])
        assert len(log._pipeline._parse_cache) == 0
    finally:
        await log.close()
    assert received.lost == 1
