"""What counts as progress of a load."""

import subprocess
import sys

import pytest

from infctl_daemon.proc.load_progress import LoadProgress

SPIN = "end = time.process_time() + 0.2\nwhile time.process_time() < end: sum(range(10_000))"
BAR = "\rDeepGEMM warmup:   2%|▏         | {}/16384 [{}]"


@pytest.mark.parametrize(
    ("first", "second", "advances"),
    [
        ("[10:00:01 TP0] Load weight begin.\n", "[10:09:00 TP0] Load weight end.\n", True),
        ("[10:00:01 TP0] comm 0x7fa1: retrying (1/34)\n", "[10:00:09 TP1] comm 0x7fbc: retrying (2/34)\n", False),
        (BAR.format(312, "00:21<18:02, 14.8it/s"), BAR.format(313, "00:22<18:02, 14.8it/s"), True),
        (BAR.format(312, "00:21<18:02, 14.8it/s"), BAR.format(312, "09:21<58:02, 1.8s/it"), False),
    ],
    ids=["new-line", "repeated-line", "moving-bar", "standing-bar"],
)
def test_log_progress(tmp_path, first, second, advances):
    log = tmp_path / "log"
    progress = LoadProgress(log)
    log.write_text(first)
    assert progress.has_advanced([])
    log.write_text(first + second)
    assert progress.has_advanced([]) == advances


@pytest.mark.parametrize(
    ("name", "work", "advances"),
    [("sglang::sched", SPIN, False), ("cicc", SPIN, True), ("sglang::sched", "weights = b'w' * 2**27", True)],
    ids=["spinning-rank", "compiler", "weights"],
)
def test_process_progress(tmp_path, name, work, advances):
    script = f"import time\nopen('/proc/self/comm', 'w').write({name!r})\ninput('.')\n{work}\ninput('.')"
    progress = LoadProgress(tmp_path / "log")
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.read(1)
        progress.has_advanced([child.pid])
        child.stdin.write(b"\n")
        child.stdin.flush()
        child.stdout.read(1)
        assert progress.has_advanced([child.pid]) == advances
        child.communicate(b"\n")
