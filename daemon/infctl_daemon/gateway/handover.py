"""Passes a gateway's listening sockets to the process that replaces it, over a Unix socket (ADR 15).

The old process sends an `Offer` with its sockets, and keeps serving. When the new one is ready it sends `Take`; the old
one stops accepting and replies `Released`. Invariants: the sockets are never closed in between, so no connection is
refused or dropped from the accept queue; a successor that exits before `Take` changes nothing. Both processes may be of
different releases, so fields may only be added, with defaults.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec
import structlog

from infctl.domain.errors import Conflict

REPLY_TIMEOUT = 15.0
TAKE_TIMEOUT = 120.0  # seconds; longer than a successor needs to start
MAX_BYTES = 65536
MAX_SOCKETS = 128
FAILURES = (OSError, msgspec.MsgspecError)  # including timeouts and a closed connection
log = structlog.get_logger()


class Address(msgspec.Struct, frozen=True):
    """What a listener was configured with. A host name may stand for several sockets."""

    host: str
    port: int
    share: bool = False


class Offer(msgspec.Struct, frozen=True):
    """`addresses` has an entry for each socket; `routable` counts the groups that the old process routes to."""

    addresses: list[Address]
    routable: int


class Take(msgspec.Struct, frozen=True):
    name: str


class Released(msgspec.Struct, frozen=True):
    drained: bool = False


class Predecessor:
    """The running gateway, as its successor sees it."""

    def __init__(self, connection: socket.socket, offer: Offer, sockets: list[socket.socket]) -> None:
        self._connection = connection
        self._sockets = list(zip(offer.addresses, sockets, strict=True))
        self.ports = {address.port for address in offer.addresses}
        self.routable = offer.routable

    @classmethod
    async def find(cls, path: Path) -> Predecessor | None:
        """Return the gateway that listens at `path`, or None if there is none or it does not respond."""
        connection = _make_socket()
        try:
            if path.lstat().st_uid != os.geteuid():
                raise PermissionError("it belongs to another user")
            with shorten_path(path) as name:
                connection.connect(name)
            return cls(connection, *await _receive(connection, Offer, REPLY_TIMEOUT))
        except FileNotFoundError, ConnectionRefusedError:
            pass
        except FAILURES as error:
            log.warning("handover.failed", socket=str(path), why=str(error) or "the running gateway did not respond")
        connection.close()
        return None

    async def take(self, name: str, wanted: Sequence[Address]) -> tuple[Released, dict[Address, list[socket.socket]]]:
        """Make it stop accepting. Return its sockets for the `wanted` addresses, and close the others."""
        released = Released()
        with self._connection, contextlib.suppress(*FAILURES):  # if it has exited, the sockets are ours anyway
            self._connection.send(msgspec.json.encode(Take(name)))
            released, _ = await _receive(self._connection, Released, REPLY_TIMEOUT)
        sockets: dict[Address, list[socket.socket]] = {}
        for address, sock in self._sockets:
            if address in wanted:
                sockets.setdefault(address, []).append(sock)
            else:
                sock.close()
        return released, sockets


async def open_ports(
    addresses: Mapping[str, Address],
    predecessor: Predecessor | None,
    name: str,
    open_port: Callable[[str, Address, Sequence[socket.socket]], Awaitable[None]],
    set_drained: Callable[[bool], None],
    kept_sockets: Sequence[socket.socket],
) -> None:
    """Open the port of each flag, on the predecessor's sockets or `kept_sockets` for clients. Raises Conflict."""
    inherited = {}
    for flag, address in addresses.items():  # whatever may fail comes before the predecessor lets go
        if predecessor is not None and address.port in predecessor.ports:
            inherited[flag] = address
            _check_host(flag, address.host)
        else:
            await open_port(flag, address, kept_sockets if flag == "--listen" else ())
    if predecessor is not None:
        released, sockets = await predecessor.take(name, list(inherited.values()))
        set_drained(released.drained)
        for flag, address in inherited.items():
            await open_port(flag, address, sockets.get(address, ()))


def _check_host(flag: str, host: str) -> None:
    """Raise Conflict unless this machine can listen on `host`."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as sock:
            sock.bind(address)
    except OSError as error:
        raise Conflict(
            f"{flag} {host}: {error.strerror}", reason="PortTaken", hint="use an address of this host"
        ) from None


def listen(path: Path) -> socket.socket | None:
    """Listen for a successor at `path`, for our own user only. Return None, with a warning, if that is impossible."""
    server = _make_socket()
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        if path.is_socket():
            path.unlink()
        with shorten_path(path) as name:
            server.bind(name)
        path.chmod(0o600)
        server.listen()
    except OSError as error:
        hint = "no new process can replace this one without closing its ports; check stateDir"
        log.warning("handover.unavailable", socket=str(path), why=error.strerror or str(error), hint=hint)
        server.close()
        return None
    return server


async def hand_over(
    server: socket.socket,
    offer: Callable[[], tuple[Offer, list[int]]],
    release: Callable[[str], Awaitable[Released]],
) -> None:
    """Make the offer to one successor at a time, and return once one has taken it. `release` gets its name."""
    with server:
        while True:
            await wait_readable(server)
            try:
                with server.accept()[0] as connection:
                    connection.setblocking(False)
                    message, descriptors = offer()
                    socket.send_fds(connection, [msgspec.json.encode(message)], descriptors)
                    take, _ = await _receive(connection, Take, TAKE_TIMEOUT)
                    released = await release(take.name)
                    with contextlib.suppress(OSError):
                        connection.send(msgspec.json.encode(released))
                    return
            except FAILURES as error:
                log.warning("handover.abandoned", why=str(error) or "timed out", hint="this process keeps serving")
                await asyncio.sleep(0.1)  # `accept` fails at once while there are no free descriptors


def _make_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


@contextlib.contextmanager
def shorten_path(path: Path) -> Iterator[str]:
    """Yield a name for `path` that fits the 108 bytes of a socket address, however deep its directory is."""
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


async def wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock.fileno())


async def _receive[T](connection: socket.socket, kind: type[T], seconds: float) -> tuple[T, list[socket.socket]]:
    """Return the next message and the sockets that came with it. Raises FAILURES."""
    async with asyncio.timeout(seconds):
        await wait_readable(connection)
    data, descriptors, _, _ = socket.recv_fds(connection, MAX_BYTES, MAX_SOCKETS)
    sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    if not data:
        raise ConnectionResetError("the other process has exited")
    return msgspec.json.decode(data, type=kind), sockets
