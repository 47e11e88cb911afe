"""Chooses and reserves engine ports, so that a conflict shows before the model loads.

An engine binds its port only after loading. Until then, an abstract Unix socket reserves the port against other daemons
on this host. Engines without a live daemon are found by their command line (`procfs.promised_ports`).
"""

import asyncio
import os
import socket
import zlib
from collections.abc import Callable, Collection

from infctl.adapters.free_port import is_free as is_free
from infctl.config.host_address import LOOPBACK

FIRST = 12000
LAST = 21999
STEP = 300


def is_local_address(host: str) -> bool:
    """Check that the address currently belongs to this host."""
    return is_free(0, host)


async def wait_free(port: int, timeout: float, host: str = LOOPBACK) -> bool:
    """Wait up to `timeout` seconds for the port; the kernel may hold it briefly after SIGKILL."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while not is_free(port, host):
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(0.1)
    return True


class PortReservations:
    """Ports reserved against other daemons in this network namespace, until this process exits."""

    def __init__(self) -> None:
        self._held: dict[int, int] = {}  # port → descriptor

    def take(self, port: int, host: str = LOOPBACK) -> bool:
        """Reserve the port. Return False if another daemon has it."""
        if port in self._held:
            return True
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.bind(f"\0infctl/engine/{host}:{port}")
        except OSError:
            sock.close()
            return False
        self._held[port] = sock.detach()
        return True

    def release(self, port: int) -> None:
        if (fd := self._held.pop(port, None)) is not None:
            os.close(fd)

    def close(self) -> None:
        for port in list(self._held):
            self.release(port)


def choose(seed: str, taken: Collection[int], host: str = LOOPBACK, take: Callable[[int], bool] = bool) -> int:
    """Return a free base port at least STEP away from those in `taken`, or 0.

    `seed` sets where the search starts, so daemons on one host rarely collide; `take` reserves the port.
    """
    slots = (LAST - FIRST + 1) // STEP
    start = zlib.crc32(seed.encode()) % slots
    for i in range(slots):
        port = FIRST + (start + i) % slots * STEP
        if all(abs(port - other) >= STEP for other in taken) and is_free(port, host) and take(port):
            return port
    return 0
