"""Takes the client port from whoever has kept it open through a crash: systemd, or `infctl serve` (ADR 40).

New connections wait in the socket's backlog meanwhile. Invariant: systemd keeps the port only for a gateway that has
served on it, so a successor that fails to start closes it, and nobody waits for ever.
"""

import contextlib
import os
import socket
from collections.abc import Sequence

from infctl.adapters.listening import PASSED_SOCKETS

FIRST_SYSTEMD_DESCRIPTOR = 3


def take_sockets() -> list[socket.socket]:
    """Return the sockets that this process was started with. Call it before a fork."""
    descriptors = [int(number) for number in os.environ.pop(PASSED_SOCKETS, "").split(",") if number]
    count = os.environ.pop("LISTEN_FDS", "0")
    if os.environ.pop("LISTEN_PID", "") == str(os.getpid()):
        descriptors += range(FIRST_SYSTEMD_DESCRIPTOR, FIRST_SYSTEMD_DESCRIPTOR + int(count))
    sockets = []
    for descriptor in descriptors:
        with contextlib.suppress(OSError):  # a wrapper has closed it
            sockets.append(socket.socket(fileno=descriptor))
            sockets[-1].set_inheritable(False)
    return sockets


def select(sockets: Sequence[socket.socket], host: str, port: int) -> list[socket.socket]:
    """Return the sockets if they have this address. Otherwise the setting has changed, and they are closed."""
    with contextlib.suppress(OSError):
        hosts = {address[0] for *_, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
        bound = [sock.getsockname() for sock in sockets]
        if all(address[0] in hosts and port in (0, address[1]) for address in bound):
            return list(sockets)
    close(sockets)
    return []


def close(sockets: Sequence[socket.socket]) -> None:
    for sock in sockets:
        sock.close()
