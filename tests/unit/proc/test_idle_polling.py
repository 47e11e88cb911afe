"""An idle daemon's polls share one tick and still notice late changes."""

import asyncio
import itertools
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from infctl_daemon.node.launch import lifecycle
from infctl_daemon.proc import kill, procfs
from infctl_daemon.proc import tree as tree_module
from infctl_daemon.proc.tree import ProcessTree
from infctl_daemon.runtime.ticker import last_tick, next_tick

LATE = """
import mmap, sys
print('up', flush=True)
sys.stdin.readline()
f = open(sys.argv[1], 'w+b')
f.truncate(4096)
m = mmap.mmap(f.fileno(), 4096)
print('mapped', flush=True)
sys.stdin.readline()
"""


@pytest.mark.parametrize(("by", "every", "beat_at"), [(7.3, 1.0, 7.0), (7.0, 1.0, 7.0), (7.3, 5.0, 5.0), (0.2, 0.5, 0)])
def test_last_tick_rounds_down(by: float, every: float, beat_at: float) -> None:
    assert last_tick(by, every) == pytest.approx(beat_at)


async def test_next_tick_is_never_early() -> None:
    loop = asyncio.get_running_loop()
    due = last_tick(loop.time(), 0.2) + 0.2

    async def wait_for_tick(before: float) -> float:
        await asyncio.sleep(before)
        await next_tick(0.2)
        return loop.time()

    woke_at = await asyncio.gather(wait_for_tick(0.0), wait_for_tick(0.01), wait_for_tick(0.02))
    assert all(at > due - 0.01 for at in woke_at)


@pytest.fixture
def late_mapper() -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """A process that maps the file when it is told to."""
    name = Path("/dev/shm") / f"sgl_shm_case_{secrets.token_hex(4)}"
    argv = [sys.executable, "-S", "-c", LATE, str(name)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        try:
            yield child, name
        finally:
            child.kill()
            name.unlink(missing_ok=True)


async def test_late_shared_memory_is_found(
    late_mapper: tuple[subprocess.Popen[bytes], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    child, name = late_mapper
    monkeypatch.setattr(tree_module, "SLOW_SCAN", 0.05)
    monkeypatch.setattr(tree_module, "DEEP_SCAN_PERIOD", 10**9)
    stat = procfs.stat(child.pid)
    assert stat is not None and child.stdin is not None
    tree = ProcessTree(stat.ident, lambda _: None)
    tree.begin()
    tree.loading = False
    scanning = asyncio.create_task(tree.keep_scanning())
    await asyncio.sleep(0.4)
    child.stdin.write(b"\n")
    child.stdin.flush()
    deadline = time.monotonic() + 45
    while name.name not in tree.shm:
        assert time.monotonic() < deadline
        await asyncio.sleep(0.02)
    scanning.cancel()
    await asyncio.gather(scanning, return_exceptions=True)
    tree.close()


async def test_shared_memory_of_a_loading_engine_is_known_after_one_scan(late_mapper, monkeypatch) -> None:
    """Its name has no pid, so it stays for good if the engine dies before a scan has read the maps."""
    child, name = late_mapper
    tree = ProcessTree(procfs.stat(child.pid).ident, lambda _: None)
    scan_numbers = itertools.count(1)

    async def map_and_then_die(_tree) -> None:
        scan_number = next(scan_numbers)
        if scan_number == 4:
            child.stdin.write(b"\n")
            child.stdin.flush()
            assert child.stdout.readline() == b"mapped\n"
        elif scan_number == 5:
            assert await kill.kill_tree(tree, 45)

    monkeypatch.setattr(tree_module, "SNAPSHOT_MAX_AGE", 0)
    monkeypatch.setattr(ProcessTree, "_wait_for_next_scan", map_and_then_die)
    tree.begin()
    await asyncio.wait_for(tree.keep_scanning(), 45)
    assert kill.left_in_shm(tree.shm, tree.pids(), time.time()) == [name.name]


async def test_shared_memory_is_known_when_a_loading_engine_is_stopped_between_scans(late_mapper):
    child, name = late_mapper
    tree = ProcessTree(procfs.stat(child.pid).ident, lambda _: None)
    tree.begin()
    child.stdin.write(b"\n")
    child.stdin.flush()
    assert child.stdout.readline() == b"mapped\n"
    await lifecycle._terminate(SimpleNamespace(hurry=asyncio.Event()), tree, 45)
    assert not tree.living
    assert kill.left_in_shm(tree.shm, tree.pids(), time.time()) == [name.name]
