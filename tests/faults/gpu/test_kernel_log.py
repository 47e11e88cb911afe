"""The kernel log reader on real file descriptors: packet pipes, sockets and /dev/kmsg."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from infctl.domain.gpu.events import ReaderChanged
from infctl_daemon.gpu.kernel import aggregator
from infctl_daemon.gpu.kernel.reader import KernelLog
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import EventLog, concerns, parse, raw, split, until, xid

pytestmark = pytest.mark.faults


@asynccontextmanager
async def reading(path: str | int, folder: Path, received: EventLog, **more: Any) -> AsyncIterator[KernelLog]:
    more = {"boot_id": "one", "pauses": (0.02, 0.05), "journalctl": "", **more}
    log = KernelLog(
        path,
        folder,
        more.pop("notify", received.record),
        logs.get("test"),
        split=split,
        parse=parse,
        concerns=concerns,
        **more,
    )
    log.start()
    try:
        yield log
    finally:
        await log.close()


class Pipe:
    def __init__(self) -> None:
        self.read, self.write = os.pipe2(os.O_DIRECT | os.O_CLOEXEC)
        self.path = f"/proc/self/fd/{self.read}"

    def __call__(self, record: bytes) -> None:
        os.write(self.write, record)

    def close(self) -> None:
        os.close(self.read)
        os.close(self.write)


@pytest.fixture
def pipe() -> Any:
    pipe = Pipe()
    yield pipe
    pipe.close()


async def test_first_line_is_delivered_at_once(pipe: Pipe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aggregator, "REPEAT_SECONDS", 1000.0)  # what is not told at once is not told in this test
    received = EventLog()
    async with reading(pipe.path, tmp_path, received) as log:
        await until(lambda: received.changes == [True])  # the thread is healthy before the loop hears of it
        assert (log.healthy, log.source, log.trouble) == (True, "kmsg", "")
        pipe(raw(1, "usb 1-1: new device"))
        pipe(xid(2, 79, 5))
        await until(lambda: received.lines)
    (event,) = received.lines
    assert (event.line.xid, event.line.pci, event.seq, event.replayed) == (79, "00000000:05:00", 2, False)


async def test_a_seqpacket_socket_stands_for_the_device(tmp_path: Path) -> None:
    received = EventLog()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(tmp_path / "kmsg"))
        listener.listen()
        async with reading(str(tmp_path / "kmsg"), tmp_path / "state", received):
            with listener.accept()[0] as peer:
                peer.send(xid(1, 79))
                peer.send(xid(2, 31))
                await until(lambda: received.xids == [79, 31])
            await until(lambda: received.changes == [True, False, True])  # it went away, and was opened again
            with listener.accept()[0] as peer:
                peer.send(xid(3, 48))
                await until(lambda: received.xids == [79, 31, 48])
    assert received.lost == 0


async def test_restart_delivers_only_new_lines(pipe: Pipe, tmp_path: Path) -> None:
    first = EventLog()
    second = EventLog()
    async with reading(pipe.path, tmp_path, first) as log:
        await until(lambda: log.healthy)
        pipe(xid(1, 31))
        pipe(xid(2, 48))
        await until(lambda: len(first.lines) == 2)
    pipe(xid(2, 48))
    pipe(xid(3, 79))
    async with reading(pipe.path, tmp_path, second):
        await until(lambda: second.lines)
        await asyncio.sleep(0.05)
    assert [(e.line.xid, e.replayed) for e in second.lines] == [(79, False)]


async def test_log_is_replayed_after_reboot(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()
    async with reading(pipe.path, tmp_path, EventLog()) as log:
        await until(lambda: log.healthy)
        pipe(xid(500, 31))
        await until(lambda: log.records == 1)
    pipe(xid(1, 79))
    async with reading(pipe.path, tmp_path, received, boot_id="two") as log:
        await until(lambda: received.lines)
        pipe(xid(2, 48))
        await until(lambda: len(received.lines) == 2)
    assert [(e.line.xid, e.replayed) for e in received.lines] == [(79, True), (48, False)]


def failing(*errors: int) -> Callable[[int, int], bytes]:
    """`os.read` that fails so before it reads; -1 is an end of file."""
    pending = list(errors)

    def read(fd: int, size: int) -> bytes:
        if pending and (code := pending.pop(0)):
            if code < 0:
                return b""
            raise OSError(code, os.strerror(code))
        return os.read(fd, size)

    return read


async def test_overrun_counts_lost_records(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()
    async with reading(pipe.path, tmp_path, received, read=failing(0, errno.EPIPE, 0, errno.EINVAL)) as log:
        for seq in (1, 100, 102):  # the ring ran over us, then one was too large
            pipe(xid(seq, 79))
        await until(lambda: log.records == 3)
        await until(lambda: received.lost == 99)
        assert (log.healthy, received.changes) == (True, [True])
    assert received.count() == 3


async def test_read_error_reopens_log(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()
    async with reading(pipe.path, tmp_path, received, read=failing(-1, errno.EIO, *[errno.EINVAL] * 200)) as log:
        pipe(xid(1, 79))
        await until(lambda: received.lines)
        await until(lambda: log.healthy)
    reasons = [e.why for e in received.events if isinstance(e, ReaderChanged) and not e.up]
    assert reasons[:2] == ["end of file", "Input/output error"]
    assert set(reasons[2:]) == {"Invalid argument"}


async def test_open_failure_is_reported_once_and_retried(tmp_path: Path) -> None:
    received = EventLog()
    path = tmp_path / "kmsg"
    async with reading(str(path), tmp_path / "state", received) as log:
        await until(lambda: received.changes == [False])
        assert not log.healthy and log.alive and "No such file" in log.trouble
        await asyncio.sleep(0.2)
        assert received.changes == [False]
        path.write_text("not a log")
        await until(lambda: "not a device" in log.trouble)
        os.mkfifo(tmp_path / "fifo")
        os.replace(tmp_path / "fifo", path)  # a try without any file would be told, too
        await until(lambda: received.changes == [False, False, True])
        assert log.healthy


async def test_a_reader_that_dies_is_never_silent(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()

    def die(fd: int, size: int) -> bytes:
        raise SystemExit("gone")

    async with reading(pipe.path, tmp_path, received, read=die) as log:
        pipe(xid(1, 79))
        await until(lambda: received.changes == [True, False])
        await until(lambda: not log.alive)
        assert "has died" in log.trouble and log.source == ""


WRITER = """
import os, sys
fd, count = int(sys.argv[1]), int(sys.argv[2])
for seq in range(count):
    kind = 40 if seq == count // 2 else seq % 29
    text = b"NVRM: Xid (00000000:%02x:00): %d, pid=%d, Ch %08x" % (kind % 8, kind, kind, seq % 50)
    os.write(fd, b"4,%d,1,-;%s\\n" % (seq, text))
"""


def storm(pipe: Pipe, count: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", WRITER, str(pipe.write), str(count)], pass_fds=[pipe.write])


@pytest.mark.parametrize("count", [20_000, pytest.param(100_000, marks=pytest.mark.long)])
async def test_storm_is_aggregated_without_loss(pipe: Pipe, tmp_path: Path, count: int) -> None:
    received = EventLog()
    async with reading(pipe.path, tmp_path, received) as log:
        begun = time.monotonic()
        writer = storm(pipe, count)
        await until(lambda: log.records == count, 120.0)
        took = time.monotonic() - begun
        assert writer.wait(45) == 0
        assert len(log._pipeline._parse_cache) <= 1024
    assert received.count() == count
    assert set(received.xids) == {*range(29), 40}
    assert len(received.lines) <= 30 * (took / 0.25 + 3)


async def test_blocked_loop_loses_no_lines(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()
    batches: list[int] = []

    def notify(events: list[Any]) -> None:
        batches.append(len(events))
        received.record(events)

    async with reading(pipe.path, tmp_path, received, notify=notify) as log:
        await until(lambda: log.healthy and received.changes)
        writer = storm(pipe, 20_000)
        while log.records < 20_000:
            time.sleep(0.01)  # noqa: ASYNC251
        assert writer.wait(45) == 0
        await until(lambda: received.count() == 20_000)
    assert len(batches) <= 5


async def test_a_consumer_that_fails_does_not_stop_the_reader(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()

    def notify(events: list[Any]) -> None:
        received.record(events)
        raise ValueError("a bug of the consumer")

    async with reading(pipe.path, tmp_path, received, notify=notify) as log:
        await until(lambda: log.healthy)
        pipe(xid(1, 79))
        await until(lambda: received.lines)
        pipe(xid(2, 31))
        await until(lambda: received.xids == [79, 31])


async def test_repeats_are_delivered_by_timer(pipe: Pipe, tmp_path: Path) -> None:
    received = EventLog()
    async with reading(pipe.path, tmp_path, received) as log:
        await until(lambda: log.healthy)
        pipe(xid(1, 79))
        await until(lambda: received.lines)
        pipe(xid(2, 79))
        pipe(xid(3, 79))
        await until(lambda: received.count() == 3)
        assert received.lines[0].count == 1  # the others together, or each, where the process stood still meanwhile


async def test_the_running_reader_ends_when_its_task_is_cancelled(pipe: Pipe, tmp_path: Path) -> None:
    log = KernelLog(
        pipe.path,
        tmp_path,
        EventLog().record,
        logs.get("test"),
        split=split,
        parse=parse,
        concerns=concerns,
        boot_id="one",
    )
    task = asyncio.create_task(log.run())
    await until(lambda: log.healthy)
    before = len(os.listdir("/proc/self/fd"))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not log.alive and len(os.listdir("/proc/self/fd")) < before


def _device() -> str:
    """Why the real log cannot be read here."""
    try:
        fd = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
    except OSError as error:
        return f"/dev/kmsg: {error.strerror}"
    try:
        os.read(fd, 8192)
    except OSError as error:
        return "" if error.errno == errno.EPIPE else f"/dev/kmsg: {error.strerror}"
    finally:
        os.close(fd)
    return ""


needs_device = pytest.mark.skipif(bool(_device()), reason=_device() or "-")


@needs_device
async def test_dev_kmsg_is_replayed_once(tmp_path: Path) -> None:
    def any_line(received: EventLog, **more: Any) -> Any:
        return reading("/dev/kmsg", tmp_path, received, **more)

    first = EventLog()
    second = EventLog()
    everything = {"boot_id": "one"}
    async with any_line(first, **everything) as log:
        await until(lambda: log.records > 5)
        await until(lambda: not log._pipeline.backlog)
        record_count = log.records
        assert log.source == "kmsg"
    saved = (tmp_path / "kernel-log.json").read_text()
    async with any_line(second, **everything) as log:
        await until(lambda: log.records >= record_count - 5 and not log._pipeline.backlog)
        assert log.lost == 0
    assert '"seq":' in saved and second.lines == []


@needs_device
async def test_position_beyond_dev_kmsg_is_discarded(tmp_path: Path) -> None:
    (tmp_path / "kernel-log.json").write_text('{"boot_id":"one","seq":9000000000000}')
    async with reading("/dev/kmsg", tmp_path, EventLog()) as log:
        await until(lambda: 0 <= log._pipeline.position.seq < 9_000_000_000_000)
        assert log.healthy
