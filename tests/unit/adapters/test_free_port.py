"""A port is never handed out twice, even before its server listens on it."""

import random
import socket
import subprocess
import sys

import pytest

from infctl.adapters import free_port as module
from infctl.adapters.free_port import free_port, free_ports
from infctl.client.local import wires
from infctl_daemon.proc import ports

SCRIPT = "from infctl.adapters.free_port import free_port; print(free_port())"


def test_unbound_port_stays_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    first = free_port()
    monkeypatch.setattr(random, "sample", lambda *_: [first, first - 1 if first > module.FIRST else first + 1])
    assert free_port() != first


def test_another_process_is_given_other_ports() -> None:
    script = f"import random; random.sample = lambda *_: {list(range(32000, 32050))}; {SCRIPT}"
    processes = [subprocess.Popen([sys.executable, "-c", f"{script}; input()"], stdin=-1, stdout=-1) for _ in "ab"]
    try:
        outputs = {process.stdout.readline() for process in processes if process.stdout}
    finally:
        for process in processes:
            process.communicate(b"\n", timeout=20)
    assert len(outputs) == 2


def test_preferred_port_is_reused_if_free() -> None:
    port = free_port()
    assert free_port(port) == port
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", port))
        taken.listen(1)
        assert free_port(port) != port


def test_many_ports_are_different_and_few_files_stay_open() -> None:
    assert len(set(free_ports(100))) == 100
    assert len(module._reservations) <= module.MAX_RESERVATIONS


def test_fixed_engine_ports_do_not_collide(tmp_path, monkeypatch):
    monkeypatch.setattr(random, "sample", lambda choices, _: list(choices))
    assigned = []
    for _ in range(2):
        wires.write_links(tmp_path, [], [], ["a"])
        assigned += wires.ports_of(tmp_path).values()
    assert abs(assigned[0] - assigned[1]) >= ports.STEP
    assert all(ports.LAST < port <= module.FIRST - ports.STEP for port in assigned)


def test_port_can_be_reserved_in_two_network_namespaces(monkeypatch) -> None:
    """A bind that always succeeds stands in for the second one. The first reservation must stay."""
    port = free_port()
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "bind", lambda *_: None)
        assert module._reserve(port)
    assert not module._reserve(port)
