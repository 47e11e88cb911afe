"""Lists the sockets through which processes can be reached."""

import socket
from collections.abc import Iterable

import psutil

LOOPBACK = {"127.0.0.1", "::1", "::ffff:127.0.0.1"}


def open_to_other_hosts(processes: Iterable[psutil.Process]) -> set[str]:
    """Return each TCP listener and unconnected UDP socket that is not on loopback's own address, as HOST:PORT."""
    return {
        f"{found.laddr.ip}:{found.laddr.port}"
        for process in processes
        for found in process.net_connections()
        if found.status == psutil.CONN_LISTEN or (found.type == socket.SOCK_DGRAM and not found.raddr)
        if found.laddr.ip not in LOOPBACK
    }
