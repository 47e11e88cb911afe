"""The kernel log reader on real file descriptors: packet pipes, sockets and /dev/kmsg."""

from __future__ import annotations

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
from infctl_daemon.gpu.kernel import aggregator as kernel_tally
from infctl_daemon.gpu.kernel.reader import KernelLog
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import Heard, concerns, parse, raw, split, until, xid

pytestmark = pytest.mark.faults


@asynccontextmanager
async def reading(path: str | int, folder: Path, heard: Heard, **more: Any) -> AsyncIterator[KernelLog]:
    more = {"boot_id": "one", "pauses": (0.02, 0.05), "journalctl": "", **more}
    log = KernelLog(
        path,
        folder,
        more.pop("tell", heard.tell),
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


async def test_a_line_is_told_at_once_and_a_line_between_is_not_mixed_into_it(
    pipe: Pipe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_tally, "EVERY", 1000.0)  # what is not told at once is not told in this test
    heard = Heard()
    async with reading(pipe.path, tmp_path, heard) as log:
        await until(lambda: heard.changes == [True])  # the thread is healthy before the loop hears of it
        assert (log.healthy, log.source, log.trouble) == (True, "kmsg", "")
        pipe(raw(1, "usb 1-1: new device"))
        pipe(xid(2, 79, 5))
        await until(lambda: heard.lines)
    (told,) = heard.lines
    assert (told.line.xid, told.line.pci, told.seq, told.replayed) == (79, "00000000:05:00", 2, False)


async def test_a_seqpacket_socket_stands_for_the_device(tmp_path: Path) -> None:
    heard = Heard()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(tmp_path / "kmsg"))
        listener.listen()
        async with reading(str(tmp_path / "kmsg"), tmp_path / "state", heard):
            with listener.accept()[0] as peer:
                peer.send(xid(1, 79))
                peer.send(xid(2, 31))
                await until(lambda: heard.xids == [79, 31])
            await until(lambda: heard.changes == [True, False, True])  # it went away, and was opened again
            with listener.accept()[0] as peer:
                peer.send(xid(3, 48))
                await until(lambda: heard.xids == [79, 31, 48])
    assert heard.lost == 0


async def test_a_later_life_tells_what_came_meanwhile_and_nothing_twice(pipe: Pipe, tmp_path: Path) -> None:
    first = Heard()
    second = Heard()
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


async def test_after_a_new_boot_the_log_is_replayed_without_being_news(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()
    async with reading(pipe.path, tmp_path, Heard()) as log:
        await until(lambda: log.healthy)
        pipe(xid(500, 31))
        await until(lambda: log.records == 1)
    pipe(xid(1, 79))
    async with reading(pipe.path, tmp_path, heard, boot_id="two") as log:
        await until(lambda: heard.lines)
        pipe(xid(2, 48))
        await until(lambda: len(heard.lines) == 2)
    assert [(e.line.xid, e.replayed) for e in heard.lines] == [(79, True), (48, False)]


def failing(*errors: int) -> Callable[[int, int], bytes]:
    """`os.read` that fails so before it reads; -1 is an end of file."""
    left = list(errors)

    def read(fd: int, size: int) -> bytes:
        if left and (code := left.pop(0)):
            if code < 0:
                return b""
            raise OSError(code, os.strerror(code))
        return os.read(fd, size)

    return read


async def test_an_overrun_is_no_end_and_the_gap_says_what_is_lost(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()
    async with reading(pipe.path, tmp_path, heard, read=failing(0, errno.EPIPE, 0, errno.EINVAL)) as log:
        for seq in (1, 100, 102):  # the ring ran over us, then one was too large
            pipe(xid(seq, 79))
        await until(lambda: log.records == 3)
        await until(lambda: heard.lost == 99)
        assert (log.healthy, heard.changes) == (True, [True])
    assert heard.count() == 3


async def test_an_end_or_an_error_is_told_and_the_log_is_opened_again(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()
    async with reading(pipe.path, tmp_path, heard, read=failing(-1, errno.EIO, *[errno.EINVAL] * 200)) as log:
        pipe(xid(1, 79))
        await until(lambda: heard.lines)
        await until(lambda: log.healthy)
    whys = [e.why for e in heard.events if isinstance(e, ReaderChanged) and not e.up]
    assert whys[:2] == ["end of file", "Input/output error"]
    assert set(whys[2:]) == {"Invalid argument"}


async def test_a_log_that_cannot_be_opened_is_said_once_and_tried_again(tmp_path: Path) -> None:
    heard = Heard()
    path = tmp_path / "kmsg"
    async with reading(str(path), tmp_path / "state", heard) as log:
        await until(lambda: heard.changes == [False])
        assert not log.healthy and log.alive and "No such file" in log.trouble
        await asyncio.sleep(0.2)
        assert heard.changes == [False]
        path.write_text("not a log")
        await until(lambda: "not a device" in log.trouble)
        os.mkfifo(tmp_path / "fifo")
        os.replace(tmp_path / "fifo", path)  # a try without any file would be told, too
        await until(lambda: heard.changes == [False, False, True])
        assert log.healthy


async def test_a_reader_that_dies_is_never_silent(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()

    def die(fd: int, size: int) -> bytes:
        raise SystemExit("gone")

    async with reading(pipe.path, tmp_path, heard, read=die) as log:
        pipe(xid(1, 79))
        await until(lambda: heard.changes == [True, False])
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


async def test_in_a_storm_no_finding_is_lost_no_line_uncounted_and_little_told(pipe: Pipe, tmp_path: Path) -> None:
    count = 100_000
    heard = Heard()
    async with reading(pipe.path, tmp_path, heard) as log:
        begun = time.monotonic()
        writer = storm(pipe, count)
        await until(lambda: log.records == count, 120.0)
        took = time.monotonic() - begun
        assert writer.wait(45) == 0
        assert len(log._pipeline._known) <= 1024
    assert heard.count() == count
    assert set(heard.xids) == {*range(29), 40}
    assert len(heard.lines) <= 30 * (took / 0.25 + 3)


async def test_a_loop_that_stands_still_makes_nothing_grow_and_hears_everything_after(
    pipe: Pipe, tmp_path: Path
) -> None:
    heard = Heard()
    batches: list[int] = []

    def tell(events: list[Any]) -> None:
        batches.append(len(events))
        heard.tell(events)

    async with reading(pipe.path, tmp_path, heard, tell=tell) as log:
        await until(lambda: log.healthy and heard.changes)
        writer = storm(pipe, 20_000)
        while log.records < 20_000:
            time.sleep(0.01)  # noqa: ASYNC251
        assert writer.wait(45) == 0
        await until(lambda: heard.count() == 20_000)
    assert len(batches) <= 5


async def test_a_consumer_that_fails_does_not_stop_the_reader(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()

    def tell(events: list[Any]) -> None:
        heard.tell(events)
        raise ValueError("a bug of the consumer")

    async with reading(pipe.path, tmp_path, heard, tell=tell) as log:
        await until(lambda: log.healthy)
        pipe(xid(1, 79))
        await until(lambda: heard.lines)
        pipe(xid(2, 31))
        await until(lambda: heard.xids == [79, 31])


async def test_repeats_are_told_without_another_line_to_wake_for(pipe: Pipe, tmp_path: Path) -> None:
    heard = Heard()
    async with reading(pipe.path, tmp_path, heard) as log:
        await until(lambda: log.healthy)
        pipe(xid(1, 79))
        await until(lambda: heard.lines)
        pipe(xid(2, 79))
        pipe(xid(3, 79))
        await until(lambda: heard.count() == 3)
        assert heard.lines[0].count == 1  # the others together, or each, where the process stood still meanwhile


async def test_the_running_reader_ends_when_its_task_is_cancelled(pipe: Pipe, tmp_path: Path) -> None:
    log = KernelLog(
        pipe.path, tmp_path, Heard().tell, logs.get("test"), split=split, parse=parse, concerns=concerns, boot_id="one"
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
async def test_the_real_log_is_replayed_once_and_not_again_in_the_next_life(tmp_path: Path) -> None:
    def any_line(heard: Heard, **more: Any) -> Any:
        return reading("/dev/kmsg", tmp_path, heard, **more)

    first = Heard()
    second = Heard()
    everything = {"boot_id": "one"}
    async with any_line(first, **everything) as log:
        await until(lambda: log.records > 5)
        await until(lambda: not log._pipeline.backlog)
        seen = log.records
        assert log.source == "kmsg"
    kept = (tmp_path / "kernel-log.json").read_text()
    async with any_line(second, **everything) as log:
        await until(lambda: log.records >= seen - 5 and not log._pipeline.backlog)
        assert log.lost == 0
    assert '"seq":' in kept and second.lines == []


@needs_device
async def test_a_position_that_the_real_log_never_reached_does_not_make_the_reader_blind(tmp_path: Path) -> None:
    (tmp_path / "kernel-log.json").write_text('{"boot_id":"one","seq":9000000000000}')
    async with reading("/dev/kmsg", tmp_path, Heard()) as log:
        await until(lambda: 0 <= log._pipeline.position.seq < 9_000_000_000_000)
        assert log.healthy
