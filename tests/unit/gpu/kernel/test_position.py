"""The read position in the kernel log survives a daemon restart, but not a reboot."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import msgspec
import pytest

from infctl_daemon.gpu.kernel.position import Position, PositionWriter, read_position
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import until

LOG = logs.get("test")


def kept(folder: Path, position: Position) -> Path:
    file = folder / "kernel-log.json"
    file.write_bytes(msgspec.json.encode(position))
    return file


def test_a_position_counts_in_its_own_boot_only(tmp_path: Path) -> None:
    file = kept(tmp_path, Position(boot_id="one", seq=5, cursor="s=1"))
    assert read_position(file, "one") == Position(boot_id="one", seq=5, cursor="s=1")
    assert read_position(file, "two") == Position(boot_id="two")
    kept(tmp_path, Position(boot_id="", seq=5))
    assert read_position(file, "") == Position()


@pytest.mark.parametrize(
    "content",
    [b"", b"\x00\xff", b"[]", b'{"boot_id":"one","seq":"5"}', b'{"boot_id":"one","seq":-7,"cursor":"a\\u0000b"}',
     b'{"boot_id":"one","seq":99999999999999999999}'],
)  # fmt: skip
def test_a_file_that_makes_no_sense_is_no_position(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "kernel-log.json"
    file.write_bytes(content)
    assert read_position(file, "one") == Position(boot_id="one")


async def test_what_was_offered_last_is_kept_and_not_every_offer_is_written(tmp_path: Path) -> None:
    file = tmp_path / "state" / "kernel-log.json"
    keeper = PositionWriter(file, LOG, every=0.2)
    keeper.start()
    written = set()
    for seq in range(500):
        keeper.offer(Position(boot_id="one", seq=seq))
        if file.exists():
            written.add(file.stat().st_ino)
    await until(lambda: read_position(file, "one").seq == 499)
    assert len(written) <= 3
    keeper.offer(Position(boot_id="one", seq=1000))
    keeper.close()
    assert read_position(file, "one").seq == 1000
    assert [p.name for p in file.parent.iterdir()] == ["kernel-log.json"]


async def test_a_position_is_on_disk_later_than_what_came_of_the_lines_before_it(tmp_path: Path, monkeypatch) -> None:
    file = tmp_path / "kernel-log.json"
    keeper = PositionWriter(file, LOG)
    delaying = threading.Event()
    delay_over = threading.Semaphore(0)

    def delay(seconds):
        delaying.set()
        delay_over.acquire(timeout=20)
        return keeper._closing.is_set()

    monkeypatch.setattr(keeper._closing, "wait", delay)
    keeper.start()
    keeper.offer(Position(boot_id="one", seq=1))
    await until(delaying.is_set)
    keeper.offer(Position(boot_id="one", seq=2))
    assert not file.exists(), "a daemon that dies now reads line 1 once more"
    delay_over.release()
    await until(file.exists)
    assert read_position(file, "one").seq == 1
    delay_over.release(2)  # the second is for the close
    await until(lambda: read_position(file, "one").seq == 2)
    keeper.close()


async def test_a_place_that_cannot_be_written_ends_nothing(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("a file where the folder should be")
    file = tmp_path / "state" / "kernel-log.json"
    keeper = PositionWriter(file, LOG, every=0.05)
    keeper.start()
    keeper.offer(Position(boot_id="one", seq=1))
    await until(lambda: keeper._failed)
    os.unlink(tmp_path / "state")
    keeper.offer(Position(boot_id="one", seq=2))
    await until(lambda: read_position(file, "one").seq == 2)
    keeper.close()
