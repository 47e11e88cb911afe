"""The access log's queue is bounded, and closing it has a deadline."""

import os

from infctl_daemon.gateway.telemetry.access_log import MAX_QUEUED_LINES, AccessLog


async def test_close_writes_queued_lines(tmp_path):
    access_log = AccessLog(tmp_path / "log")
    access_log.append(b"{}")
    await access_log.close()
    assert (tmp_path / "log").read_text() == "{}\n"


async def test_hung_disk_blocks_nothing(tmp_path):
    path = tmp_path / "log"
    os.mkfifo(path)  # opening it blocks until it has a reader
    access_log = AccessLog(path)
    for _ in range(MAX_QUEUED_LINES + 3):
        access_log.append(b"")
    await access_log.close()
    assert access_log.dropped_lines == 3
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    await access_log.close()
    os.close(reader)
