"""Simulates hosts as network namespaces behind a router namespace, with partitions and power loss.

Each host has loopback and one address, `10.x.y.N`. The test process is outside and gets in only through `Host.run`,
`Host.connect` and `Hosts.reach`, which connects from an extra host, `observer`.

A router needs only `ip`, and its rules drop the traffic between two hosts. With `blackhole` a new connection times out,
with `unreachable` it fails at once. Neither resets an established connection: it goes silent, and after the partition
heals it continues at the next retransmission.
"""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from typing import Any, Literal

from tests.support.network import netns
from tests.support.network.relay import Relay

How = Literal["blackhole", "unreachable"]
OBSERVER = "observer"
_ROUTER = "router"


class Host:
    """One of them; it has power until `Hosts.power_off`."""

    def __init__(self, name: str, namespace: str, address: str) -> None:
        self.name = name
        self.namespace = namespace
        self.address = address

    def command(self, argv: Sequence[str]) -> list[str]:
        """The words that run `argv` there; the process is the one that was started (nsenter becomes it)."""
        return ["nsenter", f"--net={netns.NAMES / self.namespace}", "--", *argv]

    def run(self, argv: Sequence[str], timeout: float = 30.0, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run it there to its end; whatever its exit code."""
        return subprocess.run(self.command(argv), capture_output=True, text=True, timeout=timeout, **options)

    def popen(self, argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self.command(argv), **options)

    def connect(self, port: int, to: Host | None = None, timeout: float = 5.0) -> socket.socket:
        """A connection from this host, to a port of its own or of another one."""
        target = ((to or self).address, port)
        return netns.within(self.namespace, lambda: socket.create_connection(target, timeout))

    def listen(self, port: int = 0) -> socket.socket:
        return netns.within(self.namespace, lambda: socket.create_server((self.address, port)))

    def pids(self) -> list[int]:
        return [ident.pid for ident in netns.processes(self.namespace)]


class Hosts:
    """`hosts["a"]` or `hosts.a` is one of them."""

    def __init__(self, *names: str) -> None:
        prefix = netns.fresh_prefix()
        x = secrets.randbelow(250) + 1
        y = secrets.randbelow(250) + 1
        self.router = prefix + _ROUTER
        self.gateway_address = f"10.{x}.{y}.254"
        self.all = {
            name: Host(name, prefix + name, f"10.{x}.{y}.{number}") for number, name in enumerate((*names, OBSERVER), 1)
        }
        self._cuts: dict[frozenset[str], How] = {}
        self._off: set[str] = set()
        self._relay = Relay(self.all[OBSERVER].namespace)

    def __getitem__(self, name: str) -> Host:
        return self.all[name]

    def __getattr__(self, name: str) -> Host:
        try:
            return self.__dict__["all"][name]  # type: ignore[no-any-return]
        except KeyError:
            raise AttributeError(name) from None

    def reach(self, address: str, port: int) -> tuple[str, int]:
        """Where the test's own process finds what the observer sees at this address."""
        return "127.0.0.1", self._relay.port_to(address, port)

    # hurting
    def cut(self, host: str, other: str, how: How = "blackhole") -> None:
        """From now on nothing passes between them, in no direction; with `unreachable` who connects is told."""
        assert frozenset((host, other)) not in self._cuts, f"{host} and {other} are cut already"
        self._rules("add", host, other, how)
        self._cuts[frozenset((host, other))] = how

    def heal(self, host: str, other: str) -> None:
        self._rules("delete", host, other, self._cuts.pop(frozenset((host, other))))

    def power_off(self, name: str) -> None:
        """The host loses power: its link is dead before anybody in it is, so nothing says goodbye."""
        self.unplug(name)
        netns.kill(self[name].namespace)

    def unplug(self, name: str) -> None:
        netns.ip([f"link set dev {self._port(name)} down"], self.router)
        self._off.add(name)

    def power_on(self, name: str) -> None:
        """The host is back, empty."""
        self._off.remove(name)
        netns.ip([f"link set dev {self._port(name)} up", self._route(name)], self.router)

    def restore(self) -> None:
        """Nothing is cut and every host has power."""
        for pair in list(self._cuts):
            self.heal(*pair)
        for name in list(self._off):
            self.power_on(name)

    # making
    def open(self) -> None:
        netns.sweep()
        spaces = [self.router, *(host.namespace for host in self.all.values())]
        netns.ip([f"netns add {space}" for space in spaces])
        netns.within(self.router, _forward)
        for name, host in self.all.items():
            port = self._port(name)
            inner = host.namespace
            there = [f"link add name {port} type veth peer name eth0 netns {inner}"]
            there += [f"address add {self.gateway_address}/32 dev {port}", f"link set dev {port} up", self._route(name)]
            netns.ip(there, self.router)
            host_commands = ["link set dev lo up", f"address add {host.address}/32 dev eth0", "link set dev eth0 up"]
            host_commands += [
                f"route add {self.gateway_address} dev eth0",
                f"route add default via {self.gateway_address}",
            ]
            netns.ip(host_commands, inner)
        self._relay.open()

    def close(self) -> None:
        """Everybody there is killed and nothing is left, whatever became of one of them."""
        self._relay.close()
        with contextlib.ExitStack() as every:
            for space in [self.router, *(host.namespace for host in self.all.values())]:
                every.callback(netns.remove, space)

    def _port(self, name: str) -> str:
        return f"to-{name}"

    def _route(self, name: str) -> str:
        return f"route replace {self[name].address} dev {self._port(name)}"

    def _rules(self, verb: str, host: str, other: str, how: How) -> None:
        pairs = ((self[host].address, self[other].address), (self[other].address, self[host].address))
        netns.ip([f"rule {verb} from {source} to {target} {how}" for source, target in pairs], self.router)


def _forward() -> None:
    """/proc/sys/net is that of the thread that opens it. Whoever connects over a cut is told each time."""
    assert not os.path.samefile("/proc/thread-self/ns/net", "/proc/self/ns/net"), "this is the host's network"
    for name, value in (("ip_forward", "1"), ("icmp_ratelimit", "0")):
        with open(f"/proc/sys/net/ipv4/{name}", "w") as file:
            file.write(value)


@contextlib.contextmanager
def hosts(*names: str) -> Iterator[Hosts]:
    """These, the observer and the network between them; nothing is left when it ends."""
    network = Hosts(*names)
    try:
        network.open()
        yield network
    finally:
        network.close()


def reap(process: subprocess.Popen[bytes], seconds: float = 10.0) -> int:
    """The exit code of a process that was killed with its host, or is ended now."""
    if process.poll() is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)
    return process.wait(seconds)
