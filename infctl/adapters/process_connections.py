"""Ends the TCP connections that another process has accepted. Its listeners and other sockets are left alone."""

import contextlib
import errno
import os
import socket
from pathlib import Path

from infctl.adapters.pidfd import pidfd_getfd, pidfd_open


def close_connections(pid: int, port: int) -> None:
    """Shut down the process's connections at its own `port`. Raises OSError."""
    process = pidfd_open(pid)
    try:
        for number in _list_sockets(pid):
            try:
                _shut_down(pidfd_getfd(process, number), port)
            except OSError as error:
                if error.errno != errno.EBADF:  # which means that the process has just closed it
                    raise
    finally:
        os.close(process)


def _list_sockets(pid: int) -> list[int]:
    numbers = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(link).startswith("socket:"):
                numbers.append(int(link.name))
    return numbers


def _shut_down(descriptor: int, port: int) -> None:
    """Also closes the descriptor, which may be a file's by now."""
    with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as connection:
        descriptor = -1
        is_listener = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        is_ip = connection.family in (socket.AF_INET, socket.AF_INET6)
        if is_ip and not is_listener and connection.getsockname()[1] == port:
            connection.shutdown(socket.SHUT_RDWR)
    if descriptor >= 0:
        os.close(descriptor)
