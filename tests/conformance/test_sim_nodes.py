"""Simulated multi-node engines: the rendezvous, and how one node's exit affects the others."""

import asyncio
import contextlib
import signal
import socket
import time

import httpx
import pytest

from infctl.adapters.free_port import free_port
from tests.conformance.engines import children
from tests.conformance.sims import Sim, Start, wait_gone, wait_ready, watch
from tests.conformance.streams import wait_for_stall


@pytest.fixture
def flags() -> list[str]:
    """Of a group of four ranks on two nodes; the node-rank comes last."""
    return ["--tp", "4", "--nnodes", "2", "--dist-init-addr", f"127.0.0.1:{free_port()}", "--node-rank"]


def start_nodes(start_sim: Start, flags: list[str]) -> tuple[Sim, Sim]:
    member = start_sim(*flags, "1", ready=False)
    leader = start_sim(*flags, "0")
    wait_ready(member, path="/health")
    assert set(leader.pids) == {"main", "0", "1", "detokenizer"}
    assert set(member.pids) == {"main", "2", "3"}
    return leader, member


def read_status(sim: Sim, path: str) -> int | None:
    """Status of a GET; None while nothing listens."""
    try:
        return httpx.get(sim.url + path, timeout=20).status_code
    except httpx.ConnectError:
        return None


def wait_log(sim: Sim, text: str, seconds: float = 45.0) -> None:
    deadline = time.monotonic() + seconds
    while text not in sim.log.read_text():
        assert time.monotonic() < deadline, sim.log.read_text()
        time.sleep(0.02)


async def start_stream(leader: Sim) -> asyncio.Task[tuple[int, bool]]:
    """A long stream that has begun."""
    flowing = asyncio.Event()
    task = asyncio.create_task(watch(leader, n=4000, flowing=flowing))
    await asyncio.wait_for(flowing.wait(), 45)
    return task


@pytest.mark.parametrize("order", ["01", "10"])
def test_ports_open_after_all_ranks_load(start_sim: Start, flags: list[str], order: str):
    """The part that is started later also loads longer."""
    first = start_sim(*flags, order[0], ready=False)
    time.sleep(1.0)
    assert read_status(first, "/health") is None
    began = time.monotonic()
    second = start_sim(*flags, order[1], "--sim-load-seconds", "2", ready=False)
    leader, member = (first, second) if order == "01" else (second, first)
    wait_ready(leader)
    assert time.monotonic() - began > 2
    wait_ready(member, path="/health")
    alone = start_sim("--tp", "1")
    assert leader.generate(16) == alone.generate(16)


async def test_stream_ends_with_the_remote_rank_and_so_does_every_process(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, flags)
    task = await start_stream(leader)
    member.send("3", signal.SIGKILL)
    received, ended_well = await task
    assert received > 5
    assert not ended_well
    assert wait_gone(leader) == -signal.SIGKILL
    assert wait_gone(member) == -signal.SIGKILL  # rank 2 fails because rank 0 is gone


async def test_remote_node_killed_whole_ends_the_leader(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, flags)
    member.send("main", signal.SIGKILL)
    assert wait_gone(member) == -signal.SIGKILL
    assert wait_gone(leader) == -signal.SIGKILL


@pytest.mark.parametrize("victim", ["main", "0", "1"])
def test_any_end_of_the_leader_ends_the_other_node(start_sim: Start, flags: list[str], victim: str):
    leader, member = start_nodes(start_sim, flags)
    leader.send(victim, signal.SIGKILL)
    assert wait_gone(leader) == -signal.SIGKILL
    assert wait_gone(member) == -signal.SIGKILL


async def test_frozen_remote_rank_stalls_until_thawed(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, flags)
    member.send("2", signal.SIGSTOP)
    task = asyncio.create_task(watch(leader, n=20))
    await wait_for_stall(leader)
    assert (read_status(leader, "/ready"), read_status(member, "/health")) == (200, 200)
    assert not task.done()
    member.send("2", signal.SIGCONT)
    assert await task == (20, True)


async def test_watchdog_of_the_leader_ends_it_and_the_frozen_node_stays(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, ["--watchdog-timeout", "3", "--dist-timeout", "45", *flags])
    task = await start_stream(leader)
    for name in ("2", "3"):
        member.send(name, signal.SIGSTOP)
    assert not (await task)[1]
    assert wait_gone(leader) == -signal.SIGKILL
    assert set(member.survivors()) == {"main", "2", "3"}
    assert read_status(member, "/health") == 200
    for name in ("2", "3"):
        member.send(name, signal.SIGCONT)
    assert wait_gone(member) == -signal.SIGKILL


async def test_member_watchdog_fires_on_frozen_leader(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, ["--watchdog-timeout", "3", "--dist-timeout", "45", *flags])
    task = await start_stream(leader)
    leader.send("0", signal.SIGSTOP)
    assert wait_gone(member) == -signal.SIGKILL
    assert "Scheduler watchdog timeout" in member.log.read_text()
    leader.send("0", signal.SIGCONT)
    assert not (await task)[1]
    assert wait_gone(leader) == -signal.SIGKILL


async def test_leader_sigterm_drains_both_nodes(start_sim: Start, flags: list[str]):
    leader, member = start_nodes(start_sim, flags)
    flowing = asyncio.Event()
    task = asyncio.create_task(watch(leader, n=100, flowing=flowing))
    await asyncio.wait_for(flowing.wait(), 45)
    member.send("main", signal.SIGTERM)  # noted, and no more
    wait_log(member, "SIGTERM received on node_rank 1")
    leader.send("main", signal.SIGTERM)
    assert await task == (100, True)
    assert wait_gone(leader) == 0
    assert wait_gone(member) == 0
    assert "terminated with 0" in member.log.read_text()


async def test_sigterm_ends_a_node_that_still_loads_and_so_its_leader(start_sim: Start, flags: list[str]):
    leader = start_sim(*flags, "0", ready=False)
    member = start_sim(*flags, "1", "--sim-load-seconds", "30", ready=False)
    wait_log(leader, "all ranks have joined")
    member.send("main", signal.SIGTERM)
    assert wait_gone(member) == -signal.SIGTERM
    assert wait_gone(leader) == -signal.SIGKILL


def test_rank_killed_while_it_loads_ends_both_nodes(start_sim: Start, flags: list[str]):
    leader = start_sim(*flags, "0", ready=False)
    member = start_sim(*flags, "1", "--sim-load-seconds", "30", ready=False)
    wait_log(leader, "all ranks have joined")
    member.pids.update(children(member.process.pid))
    member.send("3", signal.SIGKILL)
    assert wait_gone(member) == 1
    assert wait_gone(leader) == -signal.SIGKILL


@pytest.mark.parametrize("node", ["0", "1"])
def test_node_that_nobody_joins_gives_up(start_sim: Start, flags: list[str], node: str):
    sim = start_sim("--dist-timeout", "1", *flags, node, ready=False)
    assert wait_gone(sim) == -signal.SIGKILL
    assert ("ranks 2, 3 did not join" if node == "0" else "no rank 0 at 127.0.0.1") in sim.log.read_text()


def test_rendezvous_refuses_foreign_ranks(start_sim: Start, flags: list[str]):
    leader = start_sim(*flags, "0", ready=False)
    host = "127.0.0.1"
    port = int(flags[5].rpartition(":")[2])
    with contextlib.ExitStack() as connections:
        silent = _connect(host, port, 45)
        connections.enter_context(silent)
        garbage = connections.enter_context(_connect(host, port, 45))
        garbage.sendall(b"GET / HTTP/1.1\r\n\r\n")
        other = start_sim(*flags, "1", "--weight-version", "rev-9", ready=False)
        assert wait_gone(other) == -signal.SIGKILL
        assert "another group: weight version 'rev-9', not 'default'" in other.log.read_text()
        wide = start_sim(*flags, "1", "--tp", "8", ready=False)
        assert wait_gone(wide) == -signal.SIGKILL
        assert "another group: world size 8, not 4" in wide.log.read_text()
        assert children(leader.process.pid)
        member = start_sim(*flags, "1", ready=False)
        wait_ready(leader)
        wait_ready(member, path="/health")
    assert len(leader.generate(8)) == 8


def test_duplicate_node_rank_is_refused(start_sim: Start):
    address = f"127.0.0.1:{free_port()}"
    flags = ["--tp", "3", "--nnodes", "3", "--dist-init-addr", address, "--node-rank"]
    leader = start_sim(*flags, "0", ready=False)
    member = start_sim(*flags, "1", ready=False)
    twin = start_sim(*flags, "1", ready=False)
    deadline = time.monotonic() + 45
    while member.alive and twin.alive:
        assert time.monotonic() < deadline
        time.sleep(0.02)
    late, first = (member, twin) if not member.alive else (twin, member)
    assert wait_gone(late) == -signal.SIGKILL
    assert "rank 1 (node rank 1) has joined already" in late.log.read_text()
    two = start_sim(*flags, "2", ready=False)
    wait_ready(leader)
    for sim in (first, two):
        wait_ready(sim, path="/health")
    assert len(leader.generate(8)) == 8


def _connect(host: str, port: int, seconds: float) -> socket.socket:
    deadline = time.monotonic() + seconds
    while True:
        try:
            return socket.create_connection((host, port), timeout=5)
        except ConnectionRefusedError:
            assert time.monotonic() < deadline
            time.sleep(0.02)
