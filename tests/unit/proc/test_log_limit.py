"""An engine's log never fills the disk, and exit records are kept for the last ten launches."""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from infctl_daemon.proc import exit_records, log_limit
from infctl_daemon.proc.exit_records import ExitRecord
from infctl_daemon.proc.log_tail import tail


@pytest.mark.parametrize("holes", [True, False])
def test_endless_output_stays_bounded(holes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not holes:
        monkeypatch.setattr(log_limit, "_punch_hole", lambda fd, size: False)
    log = tmp_path / "x.log"
    code = "i = 0\nwhile True:\n print(f'line {i:06}' + 'x' * 4000, flush=i % 50 == 0)\n i += 1"
    keep = 2 << 20
    slack = 1 << 20
    with open(log, "ab") as out:
        engine = subprocess.Popen([sys.executable, "-S", "-c", code], stdout=out, stderr=out)
    try:
        freed = 0
        highest = 0
        deadline = time.monotonic() + 30
        while freed < 20 << 20:
            assert time.monotonic() < deadline
            freed += log_limit.trim(log, keep, slack)
            highest = max(highest, log_limit.disk_usage(log))
            time.sleep(0.005)
        assert engine.poll() is None, "nothing stops it from printing"
    finally:
        engine.kill()
        engine.wait()
    log_limit.trim(log, keep, 0)
    assert log_limit.disk_usage(log) <= keep + (2 << 20)
    numbers = [int(line[5:11]) for line in tail(log, 200).text.splitlines()[:-1] if line.startswith(b"line")]
    assert len(numbers) > 100
    # punching a hole loses nothing of the rest
    assert not holes or numbers == list(range(numbers[0], numbers[0] + len(numbers)))


def test_a_small_file_is_left_as_it_is(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    assert log_limit.trim(log) == 0
    log.write_text("a\n" * 1000)
    assert log_limit.trim(log, 1000, 1000) == 0
    assert log_limit.trim(log, 10_000, 0) == 0
    assert log.read_text() == "a\n" * 1000


async def test_keep_bounded_trims_periodically(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    trimming = asyncio.create_task(log_limit.keep_bounded(log, 0.01, 1 << 20, 1 << 20))
    await asyncio.sleep(0.05)
    log.write_bytes(b"x" * (10 << 20))
    for _ in range(500):
        if log_limit.disk_usage(log) <= 2 << 20:
            break
        await asyncio.sleep(0.01)
    assert log_limit.disk_usage(log) <= 2 << 20
    assert not trimming.done()
    trimming.cancel()
    await asyncio.gather(trimming, return_exceptions=True)


def _record(group: str, number: int) -> ExitRecord:
    launch = f"{group}-aaaaaa{chr(97 + number // 26)}{chr(97 + number % 26)}"
    return ExitRecord(group=group, launch=launch, exit_code=number, ended_at=f"2026-01-01T00:00:{number:02}Z")


def test_newest_ten_records_and_logs_are_kept(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    foreign = [tmp_path / "logs" / name for name in ("g-x-aaaaaaaa.log", "g.log", "other-aaaaaaaa.log")]
    for path in foreign:
        path.write_text("theirs")
        os.utime(path, (1, 1))
    for number in range(25):
        record = _record("g", number)
        log = exit_records.log_path(tmp_path, record.launch)
        log.write_text("ours")
        os.utime(log, (1000 + number, 1000 + number))
        exit_records.write(tmp_path, record)
    running = exit_records.log_path(tmp_path, "g-runnings")
    running.write_text("now")
    exit_records.write(tmp_path, _record("g", 25))
    assert [e.exit_code for e in exit_records.read(tmp_path, "g")] == list(range(25, 15, -1))
    assert all(path.exists() for path in [*foreign, running])
    assert len(list((tmp_path / "logs").glob("g-aaaaaa*.log"))) <= 2 * exit_records.MAX_RECORDS
    assert exit_records.log_path(tmp_path, _record("g", 24).launch).exists()
    assert exit_records.read(tmp_path, "g-x") == []


def test_a_broken_record_hides_no_other(tmp_path: Path) -> None:
    exit_records.write(tmp_path, _record("g", 1))
    (tmp_path / "ended" / "g" / "g-zzzzzzzz.json").write_text("{")
    assert [e.exit_code for e in exit_records.read(tmp_path, "g")] == [1]
    assert list((tmp_path / "ended" / "g").glob(".*")) == []
    assert (tmp_path / "ended" / "g" / f"{_record('g', 1).launch}.json").stat().st_mode & 0o077 == 0
