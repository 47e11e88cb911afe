"""The simulated hosts of the root tests reach each other, and partitions and power loss behave as real ones do."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import Host, Hosts, hosts

pytestmark = [pytest.mark.root]
PROJECT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def network() -> Iterator[Hosts]:
    need(netns.why_not())
    outside = _read_host_network()
    with hosts("a", "b", "c") as all_hosts:
        yield all_hosts
    assert list(netns.NAMES.glob(f"infctl-t{os.getpid()}.*")) == []
    assert _read_host_network() == outside, "the machine's own network is as it was"


@pytest.fixture
def three_hosts(network: Hosts) -> Iterator[Hosts]:
    yield network
    network.restore()


def _read_host_network() -> list[str]:
    queries = (("link",), ("address",), ("route",), ("rule",))
    return [subprocess.run(["ip", "-o", *query], capture_output=True, text=True).stdout for query in queries]


@contextlib.contextmanager
def connect_pair(client: Host, server: Host) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends of a connection that has carried something; they wait a second for what comes."""
    with server.listen() as listening, client.connect(listening.getsockname()[1], server) as near:
        far, _ = listening.accept()
        with far:
            near.sendall(b"hello")
            assert far.recv(16) == b"hello"
            for end in (near, far):
                end.settimeout(3.0)
            yield near, far


def test_hosts_connect_directly_and_through_observer(three_hosts: Hosts) -> None:
    for client in "abc":
        for server in "abc":
            with connect_pair(three_hosts[client], three_hosts[server]) as (near, far):
                assert far.getpeername()[0] == three_hosts[client].address
                far.sendall(b"welcome")
                assert near.recv(16) == b"welcome"
    with three_hosts.a.listen() as listening:
        port = listening.getsockname()[1]
        with pytest.raises(OSError):
            socket.create_connection((three_hosts.a.address, port), 0.3)
        with socket.create_connection(three_hosts.reach(three_hosts.a.address, port), 5) as outside:
            far, peer = listening.accept()
            assert peer[0] == three_hosts.observer.address
            far.sendall(b"and back")
            far.close()
            assert outside.recv(16) == b"and back"
            assert outside.recv(16) == b""
    assert three_hosts.b.run(["cat", "/proc/net/dev"]).stdout.count("eth0:") == 1


@pytest.mark.parametrize("how", ["blackhole", "unreachable"])
def test_partition_stalls_connection_until_healed(three_hosts: Hosts, how: str) -> None:
    with (
        connect_pair(three_hosts.a, three_hosts.b) as (near, far),
        connect_pair(three_hosts.a, three_hosts.c) as (third_client, third_server),
    ):
        three_hosts.cut("a", "b", how)  # type: ignore[arg-type]
        near.sendall(b"1")
        far.sendall(b"2")
        for end in (near, far):
            end.settimeout(0.5)
            with pytest.raises(TimeoutError):
                end.recv(16)
        with pytest.raises(TimeoutError if how == "blackhole" else OSError) as refused:
            three_hosts.a.connect(far.getsockname()[1], three_hosts.b, timeout=0.5)
        assert isinstance(refused.value, TimeoutError) == (how == "blackhole")
        third_client.sendall(b"3")
        assert third_server.recv(16) == b"3", "the third host is not concerned"
        three_hosts.heal("a", "b")
        for end in (near, far):
            end.settimeout(15.0)
        assert (far.recv(16), near.recv(16)) == (b"1", b"2")


def test_power_loss_is_silent_and_kills_processes(three_hosts: Hosts) -> None:
    talker = (
        "import socket, sys, time; s = socket.create_server((sys.argv[1], 7000)); print(flush=True); c, _ = s.accept();"
        "exec('while True: c.send(b\".\"); time.sleep(0.001)')"
    )
    process = three_hosts.b.popen([sys.executable, "-c", talker, three_hosts.b.address], stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout as out:
        out.readline()
    with (
        three_hosts.a.connect(7000, three_hosts.b, timeout=10.0) as connection,
        connect_pair(three_hosts.a, three_hosts.c) as (near, far),
    ):
        assert connection.recv(1) == b"."
        assert three_hosts.b.pids() == [process.pid]
        three_hosts.power_off("b")
        assert three_hosts.b.pids() == []
        assert process.wait(45) == -signal.SIGKILL
        connection.settimeout(1.0)
        with pytest.raises(TimeoutError):
            while connection.recv(65536):
                pass
        near.sendall(b"1")
        assert far.recv(16) == b"1"
    three_hosts.power_on("b")
    with connect_pair(three_hosts.a, three_hosts.b):
        pass


def test_sweep_removes_only_namespaces_of_dead_runs(three_hosts: Hosts) -> None:
    script = (
        "import subprocess, time; from tests.support.network.hosts import Hosts; made = Hosts('a'); made.open();"
        "p = made.a.popen(['sh', '-c', 'echo; exec sleep 600'], stdout=subprocess.PIPE);"
        "p.stdout.readline();"  # only then is it in the namespace
        "print(made.router, made.a.namespace, p.pid, flush=True); time.sleep(600)"
    )
    env = {**os.environ, "PYTHONPATH": f"{PROJECT}:{PROJECT / 'daemon'}"}
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, env=env, text=True) as run:
        assert run.stdout is not None
        router, namespace, sleeper = run.stdout.readline().split()
        swept_early = netns.sweep()
        assert router not in swept_early
        assert Path(f"/proc/{sleeper}").exists()
        run.kill()
        run.wait(10)
    swept = netns.sweep()
    assert {router, namespace} <= set(swept)
    assert not (netns.NAMES / router).exists()
    end = time.monotonic() + 45
    while Path(f"/proc/{sleeper}").exists() and "\nState:\tZ" not in Path(f"/proc/{sleeper}/status").read_text():
        assert time.monotonic() < end
        time.sleep(0.01)
    with connect_pair(three_hosts.a, three_hosts.b):
        pass
