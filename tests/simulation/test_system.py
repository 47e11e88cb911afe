"""The simulated operating system behaves like a real one where the tests rely on it."""

import asyncio
import fcntl
import select
import signal
import socket
import subprocess
import sys
import time

import pytest

from tests.simulation.system import boot, clocks, network

TICKS = """
import time
try:
    while True:
        print(time.monotonic())
        time.sleep(10)
finally:
    print("finally")
"""
ADDRESS = ("127.0.0.1", 80)
REAL_SLEEP = [time.sleep]  # in a list, where the simulation does not replace it


@pytest.mark.simulated
def test_frozen_process_runs_later_and_killed_one_runs_nothing():
    child = subprocess.Popen([sys.executable, "-c", TICKS], stdout=subprocess.PIPE, text=True)
    for seconds, number in ((15, signal.SIGSTOP), (600, signal.SIGCONT), (5, signal.SIGKILL)):
        time.sleep(seconds)
        child.send_signal(number)
    first, *later = map(float, child.communicate()[0].split())
    assert [round(moment - first) for moment in later] == [10, 615]
    assert child.returncode == -signal.SIGKILL


@pytest.mark.simulated
async def test_partition_holds_data_until_it_ends():
    accepted = asyncio.Queue()
    async with await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 80):
        code = "import socket, time; peer = socket.create_connection(('127.0.0.1', 80)); time.sleep(5); peer.send(b'x')"
        child = subprocess.Popen([sys.executable, "-c", code])  # noqa: ASYNC220
        reader, writer = await accepted.get()
        reading = asyncio.create_task(reader.read(1))
        with network.partition(lambda process: process.pid == child.pid):
            await asyncio.sleep(60)
            assert not reading.done()
        assert await reading == b"x"
        writer.close()  # the server waits for its connections


def start_server():
    """It sends one byte, five seconds after it has accepted a connection."""
    code = "import socket, time; server = socket.create_server(('127.0.0.1', 80)); peer, _ = server.accept()"
    return subprocess.Popen([sys.executable, "-c", f"{code}; time.sleep(5); peer.send(b'x'); time.sleep(999)"])


@pytest.mark.simulated
def test_partition_holds_blocking_sockets():
    server = start_server()
    time.sleep(1)
    with network.partition(lambda process: process.pid == server.pid), pytest.raises(TimeoutError):
        socket.create_connection(ADDRESS, timeout=30)
    peer = socket.create_connection(ADDRESS, timeout=30)
    with network.partition(lambda process: process.pid == server.pid), pytest.raises(TimeoutError):
        peer.recv(1)
    assert peer.recv(1) == b"x"


@pytest.mark.simulated
async def test_partition_holds_a_connection_that_was_begun_before_a_restart():
    old = start_server()
    await asyncio.sleep(1)
    with network.partition(lambda process: process.argv == ["test"]):
        connecting = asyncio.create_task(asyncio.open_connection(*ADDRESS))
        await asyncio.sleep(1)
        old.kill()
        new = start_server()
        await asyncio.sleep(1)
    reader, _ = await connecting
    with network.partition(lambda process: process.pid == new.pid), pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 30)


@pytest.mark.simulated
def test_lock_outlasts_an_ignored_signal_but_not_a_kill(tmp_path):
    code = "import fcntl, sys, time; lock = open(sys.argv[1]); fcntl.flock(lock, fcntl.LOCK_EX); time.sleep(999)"
    with open(tmp_path / "lock", "w") as lock:
        child = subprocess.Popen([sys.executable, "-c", code, lock.name])
        time.sleep(1)
        child.send_signal(signal.SIGWINCH)
        with pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        child.kill()
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.simulated
def test_poll_and_select_wait_in_virtual_time():
    silent, _peer = socket.socketpair()
    poll = select.poll()
    poll.register(silent, select.POLLIN)
    began = time.monotonic()
    assert (poll.poll(3_600_000), select.select([silent], [], [], 3600)) == ([], ([], [], []))
    assert time.monotonic() - began == pytest.approx(7200)


@pytest.mark.simulated
def test_only_the_wall_clock_jumps():
    wall, monotonic = time.time(), time.monotonic()
    clocks.offsets["test"] = -30
    assert (time.time() - wall, time.monotonic() - monotonic) == (-30, 0)


@pytest.mark.simulation
def test_real_wait_ends_the_simulation_with_its_stack(monkeypatch):
    monkeypatch.setattr(boot, "STUCK_SECONDS", 5)
    with pytest.raises(boot.SimulationFailed, match=r"Timeout(.|\n)*test_system\.py"):
        boot.simulate(lambda: REAL_SLEEP[0](600))


@pytest.mark.simulation
def test_forgotten_await_in_a_program_fails_the_simulation():
    command = [sys.executable, "-c", "import asyncio; asyncio.sleep(1)"]
    with pytest.raises(boot.SimulationFailed, match="coroutine 'sleep' was never awaited"):
        boot.simulate(lambda: subprocess.call(command))
