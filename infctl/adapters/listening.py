"""Opens the gateway's listening sockets. `infctl serve` opens the client port itself, and passes it on."""

import errno
import socket

from infctl.domain.errors import Conflict

BACKLOG = 1024  # all clients of a lost gateway reconnect at once, and one node serves 700
PASSED_SOCKETS = "INFCTL_LISTEN_FDS"  # the descriptors, separated by commas


def bind(host_port: tuple[str, int], flag: str, *, share: bool = False) -> list[socket.socket]:
    """Return a listening socket for each address of a host. Raises Conflict."""
    sockets = []
    try:
        addresses = list(dict.fromkeys(socket.getaddrinfo(*host_port, type=socket.SOCK_STREAM)))
        for address_info in addresses:
            family, _, _, _, address = address_info
            try:
                sockets.append(socket.create_server(address, family=family, backlog=BACKLOG, reuse_port=share))
            except OSError as error:
                is_last_chance = not sockets and address_info is addresses[-1]
                if is_last_chance or error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):  # IPv6 may be off
                    raise
    except OSError as error:
        hint = "choose another port, or 0 for a free one"
        raise Conflict(
            f"{flag} {host_port[0]}:{host_port[1]}: {error.strerror}".lower(), reason="PortTaken", hint=hint
        ) from None
    return sockets
