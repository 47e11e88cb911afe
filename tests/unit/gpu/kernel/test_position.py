"""The read position in the kernel log survives a daemon restart, but not a reboot."""

import os
import threading
from pathlib import Path

import msgspec
import pytest

from infctl_daemon.gpu.kernel.position import Position, PositionWriter, read_position
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import until

LOG = logs.get("test")


def write_position(folder: Path, position: Position) -> Path:
    file = folder / "kernel-log.json"
    file.write_bytes(msgspec.json.encode(position))
    return file


def test_a_position_counts_in_its_own_boot_only(tmp_path: Path) -> None:
    file = write_position(tmp_path, Position(boot_id="one", seq=5, cursor="s=1"))
    assert read_position(file, "one") == Position(boot_id="one", seq=5, cursor="s=1")
    assert read_position(file, "two") == Position(boot_id="two")
    write_position(tmp_path, Position(boot_id="", seq=5))
    assert read_position(file, "") == Position()


@pytest.mark.parametrize(
    "content",
    [b"", b"\x00\xff", b"[]", b'{"boot_id":"one","seq":"5"}', b'{"boot_id":"one","seq":-7,"cursor":"a\\u0000b"}',
     b'{"boot_id":"one","seq":99999999999999999999}'],
)  # fmt: skip
def test_invalid_file_gives_empty_position(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "kernel-log.json"
    file.write_bytes(content)
    assert read_position(file, "one") == Position(boot_id="one")


async def test_offers_are_coalesced(tmp_path: Path) -> None:
    file = tmp_path / "state" / "kernel-log.json"
    writer = PositionWriter(file, LOG, every=0.2)
    writer.start()
    written = set()
    for seq in range(500):
        writer.offer(Position(boot_id="one", seq=seq))
        if file.exists():
            written.add(file.stat().st_ino)
    await until(lambda: read_position(file, "one").seq == 499)
    assert len(written) <= 3
    writer.offer(Position(boot_id="one", seq=1000))
    writer.close()
    assert read_position(file, "one").seq == 1000
    assert [p.name for p in file.parent.iterdir()] == ["kernel-log.json"]


async def test_write_is_delayed(tmp_path: Path, monkeypatch) -> None:
    file = tmp_path / "kernel-log.json"
    writer = PositionWriter(file, LOG)
    delaying = threading.Event()
    delay_over = threading.Semaphore(0)

    def delay(seconds):
        delaying.set()
        delay_over.acquire(timeout=20)
        return writer._closing.is_set()

    monkeypatch.setattr(writer._closing, "wait", delay)
    writer.start()
    writer.offer(Position(boot_id="one", seq=1))
    await until(delaying.is_set)
    writer.offer(Position(boot_id="one", seq=2))
    assert not file.exists(), "a daemon that dies now reads line 1 once more"
    delay_over.release()
    await until(file.exists)
    assert read_position(file, "one").seq == 1
    delay_over.release(2)  # the second is for the close
    await until(lambda: read_position(file, "one").seq == 2)
    writer.close()


async def test_write_failure_is_survived(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("a file where the folder should be")
    file = tmp_path / "state" / "kernel-log.json"
    writer = PositionWriter(file, LOG, every=0.05)
    writer.start()
    writer.offer(Position(boot_id="one", seq=1))
    await until(lambda: writer._last_error)
    os.unlink(tmp_path / "state")
    writer.offer(Position(boot_id="one", seq=2))
    await until(lambda: read_position(file, "one").seq == 2)
    writer.close()
