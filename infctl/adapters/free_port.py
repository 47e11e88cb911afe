"""Picks ports for local servers that keep their port across restarts.

Ports lie below the kernel's ephemeral range (32768 and up), where an outgoing connection could take them during a
restart, and above the engines' range (12000 to 29999). To prevent a second choice of the same port before its server
binds, each process reserves its last `MAX_RESERVATIONS` ports with abstract Unix sockets.
"""

import atexit
import contextlib
import random
import socket
from collections import deque
from collections.abc import Collection

from infctl.domain.errors import StartFailed

FIRST = 30000
LAST = 32767
# An engine also uses the 299 ports above its own. Node daemons choose theirs below 22000.
FIXED_ENGINE_PORTS = range(22200, FIRST, 300)
MAX_RESERVATIONS = 64
_reservations: deque[socket.socket] = deque()


@atexit.register
def _release() -> None:
    for reservation in _reservations:
        reservation.close()


def free_port(preferred: int | None = None, *, other_than: Collection[int] = ()) -> int:
    """Return `preferred` if it is free, else a free and unreserved port. Raises StartFailed."""
    if preferred and preferred not in other_than and is_free(preferred):
        return preferred
    for port in random.sample(range(FIRST, LAST + 1), 200):
        if port not in other_than and is_free(port) and _reserve(port):
            return port
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
    raise StartFailed("no free port on 127.0.0.1")


def free_ports(count: int) -> list[int]:
    """Return `count` distinct free ports."""
    ports: list[int] = []
    for _ in range(count):
        ports.append(free_port(other_than=ports))
    return ports


def free_engine_port(hosts: Collection[str] = ("127.0.0.1",)) -> int:
    """Reserve a port for a group's `spec.port` that is free on all `hosts`. Raises StartFailed."""
    for port in random.sample(FIXED_ENGINE_PORTS, len(FIXED_ENGINE_PORTS)):
        if all(is_free(port, host) for host in hosts) and _reserve(port):
            return port
    raise StartFailed("no free port for an engine")


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Check that the port can be bound. Sockets in TIME_WAIT do not count."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((host, port))
            sock.listen(1)
        except OSError:
            return False
    return True


def _reserve(port: int) -> bool:
    """Reserve the port in this network namespace; return False if it is already reserved."""
    reservation = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        reservation.bind(f"\0infctl/port/{port}")
    except OSError:
        reservation.close()
        return False
    _reservations.append(reservation)
    if len(_reservations) > MAX_RESERVATIONS:
        _reservations.popleft().close()
    return True
