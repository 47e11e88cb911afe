"""Evidence collected after a process exits: its cgroup's OOM kills and the tail of the engine's log."""

from pathlib import Path

import pytest

from infctl.domain.causes import Cause, classify
from infctl_daemon.node.launch.exits import collect_evidence, output_tail
from infctl_daemon.proc.oom import OomKills


def write_host_files(folder: Path, cgroup: str, file: str, text: str) -> tuple[Path, Path, Path]:
    """A /proc and a /sys/fs/cgroup with one process and one counter."""
    proc = folder / "proc"
    cgroups = folder / "cgroup"
    (proc / "7").mkdir(parents=True)
    (proc / "7" / "cgroup").write_text(cgroup)
    counter = cgroups / file
    counter.parent.mkdir(parents=True)
    counter.write_text(text)
    return proc, cgroups, counter


@pytest.mark.parametrize(
    ("cgroup", "file", "text"),
    [
        ("0::/infctl/a-1\n", "infctl/a-1/memory.events", "low 0\nmax 4\noom 2\noom_kill {}\noom_group_kill 0\n"),
        ("0::/x\n", "unified/x/memory.events", "oom_kill {}\n"),
        ("9:pids:/y\n4:memory:/y\n0::/\n", "memory/y/memory.oom_control", "under_oom 0\noom_kill {}\n"),
        ("4:cpu,memory:/y:z\n", "memory/y:z/memory.oom_control", "oom_kill {}\n"),
    ],
)  # fmt: skip
def test_oom_kills_count_from_launch_start(tmp_path: Path, cgroup: str, file: str, text: str) -> None:
    proc, cgroups, counter = write_host_files(tmp_path, cgroup, file, text.format(3))
    kills = OomKills.of(7, proc, cgroups)
    assert kills is not None and kills.since == 0
    assert classify(collect_evidence(-9, tmp_path / "none", kills.since)) is Cause.CRASH
    counter.write_text(text.format(4))
    assert kills.since == 1
    assert classify(collect_evidence(-9, tmp_path / "none", kills.since)) is Cause.OUT_OF_MEMORY
    assert classify(collect_evidence(1, tmp_path / "none", kills.since)) is Cause.CRASH, "killed are not all in it"


@pytest.mark.parametrize("text", ["", "oom_kill many\n", "something else\n"])
def test_unreadable_counter_is_no_evidence(tmp_path: Path, text: str) -> None:
    proc, cgroups, counter = write_host_files(tmp_path, "0::/a\nbroken\n", "a/memory.events", text)
    assert OomKills.of(7, proc, cgroups) is None
    assert OomKills.of(8, proc, cgroups) is None
    counter.write_text("oom_kill 2\n")
    kills = OomKills.of(7, proc, cgroups)
    assert kills is not None
    counter.unlink()
    assert kills.since == 0


def test_output_tail_is_bounded(tmp_path: Path) -> None:
    log = tmp_path / "a-1.log"
    log.write_bytes(b"CUDA out of memory, long ago\n" + b"x" * 20_000 + b"\xff the end\n")
    assert output_tail(log).endswith("the end\n") and len(output_tail(log)) <= 16 * 1024
    assert classify(collect_evidence(1, log, 0)) is Cause.CRASH
    with open(log, "ab") as file:
        file.write(b"torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB\n")
    assert classify(collect_evidence(1, log, 0)) is Cause.DEVICE_OUT_OF_MEMORY
    assert output_tail(tmp_path / "none") == ""
