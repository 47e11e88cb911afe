"""The memory that a host or container has left."""

import pytest

from infctl_engine.host_memory import available_bytes

VERSION_2 = {"memory.max": "900", "memory.current": "700", "memory.stat": "anon 600\ninactive_file 100\n"}
VERSION_1 = {"memory.limit_in_bytes": "900", "memory.usage_in_bytes": "700", "memory.stat": "total_inactive_file 0\n"}
CASES = {
    "no limit": ("0::/a/b", {"a/b": VERSION_2 | {"memory.max": "max\n"}}, 4096),
    "a parent's limit": ("0::/a/b", {"a": VERSION_2}, 300),
    "a container's root": ("0::/", {"": VERSION_2}, 300),
    "version 1, whose path the container cannot see": ("3:cpu:/x\n2:memory:/docker/x", {"memory": VERSION_1}, 200),
}


@pytest.mark.parametrize(("membership", "cgroups", "available"), CASES.values(), ids=CASES)
def test_the_tightest_limit_counts(tmp_path, membership, cgroups, available):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal: 16 kB\nMemAvailable: 4 kB\nHugePages_Total: 0\n")
    (tmp_path / "proc/self/cgroup").write_text(membership + "\n")
    for path, files in cgroups.items():
        (folder := tmp_path / "sys/fs/cgroup" / path).mkdir(parents=True)
        for name, text in files.items():
            (folder / name).write_text(text)
    assert available_bytes(tmp_path) == available
