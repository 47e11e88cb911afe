"""Finding, watching and killing a launch's processes without touching any other process."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from infctl_daemon.engine import roles
from infctl_daemon.proc import kill, ports, procfs, session, spawn, stuck, threads
from infctl_daemon.proc.procfs import ProcessId, Stat
from infctl_daemon.proc.tree import ProcessTree, WatchedProcess
from tests.support.processes.container_cases import PIDFD_HAS_EXIT_STATUS
from tests.support.processes.zombie import zombie_with_a_thread

FAMILY = """
import os, sys, time
if os.fork() == 0:
    if os.fork() == 0:
        os.setsid()          # a grandchild in a session of its own
    time.sleep(60)
print("up", flush=True)
time.sleep(60)
"""


@pytest.fixture
def family(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    log = tmp_path / "out.log"
    child = spawn.start([sys.executable, "-c", FAMILY], spawn.scrubbed_env(os.environ, {}), log)
    deadline = time.monotonic() + 45
    while "up" not in log.read_text() or len(_members(child)) < 3:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    yield child
    for process in _members(child):
        os.kill(process.ident.pid, signal.SIGKILL)
    child.wait(45)


def _wait_for(log: Path, word: str) -> None:
    deadline = time.monotonic() + 45
    while not log.exists() or word not in log.read_text():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def _ident(child: subprocess.Popen[bytes]) -> ProcessId:
    stat = procfs.stat(child.pid)
    assert stat is not None
    return stat.ident


def _members(child: subprocess.Popen[bytes]) -> list[Stat]:
    stat = procfs.stat(child.pid)
    return [] if stat is None or stat.state == "Z" else procfs.members(procfs.snapshot(), stat.ident)


async def test_tree_is_watched_and_killed(family: subprocess.Popen[bytes]) -> None:
    ended: list[WatchedProcess] = []
    tree = ProcessTree(_ident(family), ended.append)
    tree.add(tree.main, "main")
    assert await tree.scan() == 2
    assert len(tree.living) == 3
    assert os.getpid() not in tree.pids()
    assert await kill.kill_tree(tree, 5.0)
    assert len(ended) == 3
    assert not any(procfs.is_alive(w.ident) for w in tree.watched.values())
    assert family.wait(45) == -signal.SIGKILL
    tree.close()


async def test_exit_is_reported_without_scan(family: subprocess.Popen[bytes]) -> None:
    exited = asyncio.Event()
    tree = ProcessTree(_ident(family), lambda _: exited.set())
    tree.add(tree.main)
    await tree.scan()
    process = next(w for w in tree.living if w.ident != tree.main)
    os.kill(process.ident.pid, signal.SIGKILL)
    await asyncio.wait_for(exited.wait(), 15)
    tree.close()


# The colons keep bash from becoming its last command. Both stop themselves, because a fork for `sleep` would have the
# same title, and no title during its exec.
RANK = """
(exec -a sglang::scheduler_TP0 bash -c '(echo up; kill -STOP $BASHPID; :) & kill -STOP $$; :') &
wait; :
"""


async def test_fork_of_rank_is_no_rank(tmp_path: Path) -> None:
    """Seen on the real engine: torch forks compilers, which keep the rank's title until they exec."""
    log = tmp_path / "out.log"
    child = spawn.start(["bash", "-c", RANK], spawn.scrubbed_env(os.environ, {}), log)
    ended: list[WatchedProcess] = []
    tree = ProcessTree(_ident(child), ended.append, serves=roles.is_serving_process)
    tree.add(tree.main)
    await asyncio.to_thread(_wait_for, log, "up")
    await tree.scan()
    ranks = [w for w in tree.living if w.title == "sglang::scheduler_TP0"]
    assert len(ranks) == 2
    assert [roles.is_serving_process(w.title, w.parent) for w in sorted(ranks, key=lambda w: w.ident.pid)] == [
        True,
        False,
    ]
    tree.send_signal(max(ranks, key=lambda w: w.ident.pid), signal.SIGKILL)
    await _until(lambda: bool(ended))
    assert [roles.is_serving_process(w.title, w.parent) for w in ended if w.title.startswith("sglang")] == [False]
    assert await kill.kill_tree(tree, 5.0)
    child.wait(45)
    tree.close()


@pytest.mark.parametrize(
    ("title", "parent", "serves"),
    [
        ("sglang::scheduler_TP0", "sglang.launch_server", True),
        ("sglang::scheduler_DP1_TP0", "sglang::data_parallel_controller", True),
        ("sglang::scheduler_TP0", "sglang::scheduler_TP0", False),
        ("sglang::detokenizer", "", True),
        ("sglang::detokenizer", "sglang::detokenizer", False),
        ("sglang::detoken", "sglang::detokenizer", False),
        ("multiprocessing.resource_tracker", "sglang.launch_server", False),
    ],
)
def test_who_serves(title: str, parent: str, serves: bool) -> None:
    assert roles.is_serving_process(title, parent) is serves


async def test_large_process_exit_is_reported_once(tmp_path: Path) -> None:
    log = tmp_path / "out.log"
    code = "x = bytearray(400_000_000)\nfor i in range(0, len(x), 4096): x[i] = 1\nprint('up', flush=True)\n"
    child = spawn.start([sys.executable, "-c", code + "import time; time.sleep(60)"], {}, log)
    alive_at_report: list[bool] = []
    tree = ProcessTree(_ident(child), lambda process: alive_at_report.append(process.alive))
    tree.add(tree.main)
    polling = asyncio.create_task(tree.poll_exits())
    await asyncio.to_thread(_wait_for, log, "up")
    tree.kill()
    assert await tree.wait_empty(45)
    polling.cancel()
    await asyncio.gather(polling, return_exceptions=True)
    assert len(alive_at_report) == 1, "told once, by whichever sign came first"
    assert next(iter(tree.watched.values())).status in (-signal.SIGKILL, None)
    child.wait(45)
    tree.close()


BIG = """
import threading, time
x = bytearray(1_000_000_000)
for i in range(0, len(x), 4096): x[i] = 1
pools = [threading.Thread(target=time.sleep, args=(60,), daemon=True) for _ in range(3)]
brief = threading.Thread(target=input, daemon=True)
for one in (brief, *pools): one.start()
print('up', flush=True)
time.sleep(60)
"""


@pytest.fixture
def big(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Writes to `out.log`; whatever the test comes to, it is gone afterwards with its gigabyte."""
    with open(tmp_path / "out.log", "wb") as out:
        child = subprocess.Popen([sys.executable, "-c", BIG], stdin=subprocess.PIPE, stdout=out, stderr=out)
    with child:
        yield child
        child.kill()


async def _until(condition: Callable[[], bool]) -> None:
    for _ in range(4500):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("not within 45 s")


async def _longest_pause() -> float:
    """Seconds for which this loop had no turn, at most, until it is cancelled."""
    loop = asyncio.get_running_loop()
    longest = 0.0
    try:
        while True:
            before = loop.time()
            await asyncio.sleep(0.005)
            longest = max(longest, loop.time() - before)
    except asyncio.CancelledError:
        return max(longest, loop.time() - before)


@pytest.mark.skipif(not threads.has_thread_pidfds(), reason="this kernel has no pidfds of threads")
async def test_thread_watch_reports_exit_early(big: subprocess.Popen[bytes], tmp_path: Path) -> None:
    alive_at_report: list[bool] = []
    tree = ProcessTree(_ident(big), lambda process: alive_at_report.append(process.alive))
    tree.add(tree.main)
    await asyncio.to_thread(_wait_for, tmp_path / "out.log", "up")
    polling = asyncio.create_task(tree.poll_exits())
    main = tree.watched[tree.main]
    await _until(lambda: main.threads is not None and main.threads.is_complete)
    assert big.stdin is not None and main.threads is not None
    first = set(main.threads._fds)
    big.stdin.close()  # one of the two that are watched ends, for its own reasons
    # another one takes its place, at once where the next glance is due
    await _until(lambda: main.threads is not None and main.threads.is_complete and set(main.threads._fds) != first)
    await asyncio.sleep(0.3)
    assert alive_at_report == []
    pause_meter = asyncio.create_task(_longest_pause())
    tree.kill()
    assert await tree.wait_empty(45)
    polling.cancel()
    pause_meter.cancel()
    await asyncio.gather(polling, return_exceptions=True)
    late = await pause_meter > 0.05  # then we stood still ourselves while it was told
    assert alive_at_report == [True] or (late and alive_at_report == [False]), "told while it was not gone yet"
    tree.close()


async def test_reused_pid_is_not_killed(family: subprocess.Popen[bytes]) -> None:
    main = _ident(family)
    stranger = ProcessId(main.pid, main.start + 1)
    assert kill.kill_recorded(stranger, frozenset({stranger})) == []
    assert procfs.is_alive(main)
    assert len(kill.kill_recorded(main, frozenset({main}))) == 3


async def test_a_recorded_launch_ends_only_with_its_last_thread():
    with zombie_with_a_thread() as rank:
        main = _ident(rank)
        assert session.find_living(main) == [main]
        await kill.end_recorded(main, frozenset({main}), None, print)
        assert session.find_living(main) == []
        assert rank.poll() is not None


def test_a_zombie_is_reported_by_its_remaining_thread():
    with zombie_with_a_thread() as rank:
        survivor = stuck.examine(_ident(rank), "rank")
        assert survivor is not None
        assert survivor.state in ("R", "S", "D")
        assert survivor.text.startswith(f"rank (pid {rank.pid})")


def test_the_output_goes_to_a_private_file(tmp_path: Path) -> None:
    log = tmp_path / "logs" / "x.log"
    child = spawn.start([sys.executable, "-c", "print('hello')"], {}, log)
    assert child.wait(20) == 0
    assert log.read_text() == "hello\n"
    assert log.stat().st_mode & 0o077 == 0
    assert spawn.exit_text(-9) == "signal 9"
    assert spawn.exit_text(3) == "exit code 3"


def test_only_shared_memory_of_the_dead_launch_is_swept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kill, "SHM", tmp_path)
    names = [
        "sglang_loads_abc",
        "sgl_shm_x_41_0",
        "sgl_shm_x_42_0",
        "psm_other",
        "sglang_loads_zzz",
        "sem.mp-mine",
        "sem.mp-other",
        "sgl_shm_old_41_1",
    ]
    for name in names:
        (tmp_path / name).touch()
    os.utime(tmp_path / "sgl_shm_old_41_1", (1, 1))
    leftovers = kill.left_in_shm(
        {"sglang_loads_abc", "sem.mp-mine", "psm_other", "gone"}, frozenset({41}), time.time() - 5
    )
    assert sorted(leftovers) == ["sem.mp-mine", "sgl_shm_x_41_0", "sglang_loads_abc"]
    assert kill.remove_from_shm(leftovers) == leftovers
    assert sorted(p.name for p in tmp_path.iterdir()) == sorted(set(names) - set(leftovers))


def test_a_listening_port_is_not_free_and_is_not_chosen() -> None:
    base = ports.choose("seed", ())
    assert (base - ports.FIRST) % ports.STEP == 0
    assert ports.choose("seed", {base}) != base
    # a group with a fixed port between two slots takes both
    between = base + 100 if base + ports.STEP < ports.LAST else base - 100
    assert abs(ports.choose("seed", {between}) - between) >= ports.STEP


async def test_unbound_port_is_promised() -> None:
    loading = [
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)", *arguments])  # noqa: ASYNC220
        for arguments in (["--port", "12345"], ["--port=12346"], ["--port"], ["--port", "x"])
    ]
    try:
        await _until(lambda: {12345, 12346} <= procfs.promised_ports())  # a command line is empty until exec ends
        assert ports.is_free(12345), "binding it does not show that"
    finally:
        for process in loading:
            process.kill()
            process.wait()
    assert not {12345, 12346} & procfs.promised_ports()


@pytest.mark.parametrize(
    ("title", "serves"),
    [
        ("sglang::scheduler_TP0", True),
        ("sglang::detokenizer", True),
        ("sim::scheduler_TP1", True),
        ("multiprocessing.resource_tracker", False),
        ("gcc -c kernel.c", False),
        ("", False),
    ],
)
def test_only_processes_that_serve_end_a_launch(title: str, serves: bool) -> None:
    assert roles.is_serving_process(title) is serves


def test_ranks_are_the_schedulers() -> None:
    assert roles.count_ranks(["sglang::scheduler_TP0", "sglang::scheduler_TP1", "sglang::detokenizer", "python"]) == 2


@pytest.mark.skipif(not PIDFD_HAS_EXIT_STATUS, reason="needs Linux 6.15")
async def test_exit_status_survives_concurrent_reap(monkeypatch, tmp_path):
    read = procfs.exit_status
    with spawn.start(["sleep", "60"], dict(os.environ), tmp_path / "out.log") as child:

        def reap_and_read(fd):
            child.wait()
            return read(fd)

        monkeypatch.setattr(procfs, "exit_status", reap_and_read)
        statuses = []
        tree = ProcessTree(_ident(child), lambda process: statuses.append(process.status))
        tree.begin()
        child.kill()
        assert await tree.wait_empty(45)
    assert statuses == [-signal.SIGKILL]
