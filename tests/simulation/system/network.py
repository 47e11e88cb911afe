"""A private network that can be partitioned.

TCP becomes abstract Unix sockets, so that epoll and `os.write` work as usual and nothing reaches a real network.
Across a partition, data and connection attempts are held until it ends, as retransmissions would have it.
"""

import _socket
import contextlib
import errno
import ipaddress
import itertools
import math
import os
import select
import socket
from collections.abc import Callable, Iterator

from tests.simulation.system import files, kernel
from tests.simulation.system.kernel import Process

Side = Callable[[Process], bool]
FIRST_OWN_ADDRESS = ipaddress.IPv4Address("127.1.0.1")
BACKLOG = 4096  # a full Unix socket refuses at once, where TCP would try again

own_addresses: dict[str, ipaddress.IPv4Address] = {}  # by host; all other hosts share 127.0.0.1

_real_epoll = select.epoll
_real_poll = select.poll
_real_getpid = os.getpid
_ports = itertools.cycle(range(32768, 61000))
_owners: dict[bytes, Process] = {}  # who has last bound each name
_connections: dict[int, tuple[Process, Process]] = {}  # both ends, by descriptor
_open_fds: set[int] = set()
_partitions: list[tuple[Side, Side]] = []
_held: list[Callable[[], None]] = []  # what to try again when a partition ends


def give_own_address(host: str) -> str:
    """Return an address for this host's engines alone. One address has ports for only 33 engines."""
    return str(own_addresses.setdefault(host, FIRST_OWN_ADDRESS + len(own_addresses)))


@contextlib.contextmanager
def partition(side: Side, other_side: Side | None = None) -> Iterator[None]:
    """Cut some processes off from others, by default from all the rest. Socket pairs and pipes keep working."""
    sides = (side, other_side or (lambda process: not side(process)))
    _partitions.append(sides)
    try:
        yield
    finally:
        _partitions.remove(sides)
        retries = _held.copy()
        _held.clear()
        for retry in retries:
            retry()


def is_cut(first: Process, second: Process) -> bool:
    return any((left(first) and right(second)) or (left(second) and right(first)) for left, right in _partitions)


def _is_held(fd: int) -> bool:
    return fd in _connections and is_cut(*_connections[fd])


def _make_name(address) -> bytes:
    if isinstance(address, tuple):
        return f"\0simulation-{_real_getpid()}|tcp|{_resolve(address[0])}|{address[1]}".encode()
    path = os.fsencode(address)
    return b"\0simulation-%d%b" % (_real_getpid(), path) if path.startswith(b"\0") else path


def _resolve(host: str | bytes | None) -> str:
    host = os.fsdecode(host or "localhost")
    try:
        return "127.0.0.1" if host in ("localhost", "0.0.0.0") else str(ipaddress.IPv4Address(host))
    except ValueError:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None


def _getaddrinfo(host, port, *_, **__):
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (_resolve(host), int(port or 0)))]


def _wait_before(deadline: float, descriptors=()) -> None:
    if kernel.now >= deadline:
        raise TimeoutError("timed out")
    kernel.wait(None if deadline == math.inf else deadline - kernel.now, descriptors)


def _wait_while_held(fd: int, deadline: float) -> None:
    while _is_held(fd):
        _held.append(kernel.current.wake)
        _wait_before(deadline)


def _blocking(method, events: int, flags_position: int = 1):
    """Let a socket's method wait in virtual time."""

    def call(self, *arguments):
        may_wait = self._timeout != 0 and socket.MSG_DONTWAIT not in arguments[flags_position:]
        deadline = kernel.now + (self._timeout or math.inf)
        while True:
            if may_wait and events == select.EPOLLIN:
                _wait_while_held(self.fileno(), deadline)
            try:
                return method(self, *arguments)
            except BlockingIOError:
                if not may_wait:
                    raise
            _wait_before(deadline, [(self.fileno(), events)])

    return call


class Socket(socket.socket):
    """It is open until the last process that has it closes it or ends."""

    def __init__(self, family=-1, type=-1, proto=-1, fileno=None):
        if fileno is None:
            self._is_tcp = family in (-1, socket.AF_INET) and type in (-1, socket.SOCK_STREAM)
            if not self._is_tcp and family != socket.AF_UNIX:
                raise OSError(errno.EAFNOSUPPORT, "the simulation has only TCP over IPv4, and Unix sockets")
        elif fileno in _open_fds:  # inherited, and that object will close it
            fileno = os.dup(fileno)
        super().__init__(socket.AF_UNIX, type, 0, fileno)
        super().setblocking(False)
        _open_fds.add(self.fileno())
        self._timeout = None
        self._error = 0
        self._holders: list[Process] = []
        self.share(kernel.current.process)
        if fileno is not None:
            files.disown(fileno)
            self._is_tcp = b"|tcp|" in os.fsencode(super().getsockname())
            with contextlib.suppress(OSError, KeyError):  # a listener, or one of a pair
                _connections[fileno] = (kernel.current.process, _owners[super().getpeername()])

    def share(self, process: Process) -> None:
        self._holders.append(process)
        process.resources[self] = lambda: self._drop(process)

    def _drop(self, process: Process) -> None:
        process.resources.pop(self, None)
        self._holders = [holder for holder in self._holders if holder is not process]
        if not self._holders:
            _connections.pop(self.fileno(), None)
            _open_fds.discard(self.fileno())
            _socket.socket.close(self)

    def _real_close(self):
        self._drop(kernel.current.process)

    def detach(self):
        _open_fds.discard(self.fileno())
        kernel.current.process.resources.pop(self, None)
        return files.own(super().detach())

    @property
    def family(self):
        return socket.AF_INET if self._is_tcp else socket.AF_UNIX

    def bind(self, address):
        if self._is_tcp and not address[1]:
            return self._bind_any_port(_resolve(address[0]))
        name = _make_name(address)
        super().bind(name)
        _owners[name] = kernel.current.process

    def _bind_any_port(self, host: str = "127.0.0.1") -> None:
        for port in _ports:
            try:
                return self.bind((host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise

    def listen(self, backlog=0):
        super().listen(BACKLOG)

    def connect(self, address):
        name = _make_name(address)
        if name in _owners:
            if not super().getsockname():
                self._bind_any_port()
            _connections[self.fileno()] = (kernel.current.process, _owners[name])
        if self._timeout != 0:
            _wait_while_held(self.fileno(), kernel.now + (self._timeout or math.inf))
        if _is_held(self.fileno()):
            _held.append(lambda: self._retry_connect(name))
            raise BlockingIOError(errno.EINPROGRESS, "in progress")
        super().connect(name)

    def _retry_connect(self, name: bytes) -> None:
        if self._holders:  # the listener may be another process by now
            _connections[self.fileno()] = (self._holders[0], _owners[name])
        if _is_held(self.fileno()):
            _held.append(lambda: self._retry_connect(name))
        else:
            self._error = super().connect_ex(name)

    def _parse(self, name):
        if not self._is_tcp:
            return name
        *_, host, port = (name or b"0.0.0.0|0").decode().split("|")
        return host, int(port)

    def getsockname(self):
        return self._parse(super().getsockname())

    def getpeername(self):
        return self._parse(super().getpeername())

    def accept(self):
        connection, name = super().accept()
        return connection, self._parse(name)

    def setsockopt(self, *_):
        pass

    def getsockopt(self, level, option, *size):
        if level == socket.IPPROTO_TCP:
            return bytes(*size) if size else 0
        return self._error if option == socket.SO_ERROR else super().getsockopt(level, option, *size)

    def settimeout(self, seconds):
        self._timeout = seconds

    def gettimeout(self):
        return self._timeout

    def setblocking(self, is_blocking):
        self._timeout = None if is_blocking else 0.0

    def sendall(self, data):
        rest = memoryview(data)
        while rest:
            rest = rest[self.send(rest) :]

    _accept = _blocking(_socket.socket._accept, select.EPOLLIN)
    recv = _blocking(_socket.socket.recv, select.EPOLLIN)
    recv_into = _blocking(_socket.socket.recv_into, select.EPOLLIN, 2)
    send = _blocking(_socket.socket.send, select.EPOLLOUT)


class Epoll:
    """Waits in virtual time, and reports nothing of a connection while it is cut."""

    def __init__(self) -> None:
        self._epoll = _real_epoll()
        self._events: dict[int, int] = {}
        self._descriptors = [(self._epoll.fileno(), select.EPOLLIN)]
        self.fileno = self._epoll.fileno
        self._resources = kernel.current.process.resources
        self._resources[self] = self.close

    def close(self) -> None:
        self._resources.pop(self, None)
        self._epoll.close()

    def register(self, fd: int, events: int) -> None:
        self._epoll.register(fd, events)
        self._events[fd] = events

    def modify(self, fd: int, events: int) -> None:
        self.unregister(fd)
        self.register(fd, events)

    def unregister(self, fd: int) -> None:
        del self._events[fd]
        with contextlib.suppress(FileNotFoundError):  # it is held
            self._epoll.unregister(fd)

    def poll(self, timeout: float = -1, max_events: int = -1) -> list[tuple[int, int]]:
        if timeout:
            kernel.wait(None if timeout < 0 else timeout, self._descriptors)
        ready = self._epoll.poll(0, max_events)
        return [event for event in ready if not self._hold(event[0])] if _partitions else ready

    def _hold(self, fd: int) -> bool:
        def resume() -> None:
            if fd in self._events and not self._epoll.closed:
                self.modify(fd, self._events[fd])

        if is_held := _is_held(fd):
            self._epoll.unregister(fd)
            _held.append(resume)
        return is_held


class Poll:
    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, file, events: int) -> None:
        self._events[_fileno(file)] = events

    def unregister(self, file) -> None:
        del self._events[_fileno(file)]

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        poll = _real_poll()
        for fd, events in self._events.items():
            poll.register(fd, events)
        timeout = None if milliseconds is None or milliseconds < 0 else milliseconds / 1000
        return kernel.wait_until(lambda: poll.poll(0), timeout, list(self._events.items()))


def _fileno(file) -> int:
    return file if isinstance(file, int) else file.fileno()


def _select(readers, writers, _errors, timeout=None):
    poll = Poll()
    for files_to_watch, events in ((readers, select.POLLIN), (writers, select.POLLOUT)):
        for file in files_to_watch:
            poll.register(file, events)
    ready = dict(poll.poll(None if timeout is None else timeout * 1000))
    return *([file for file in watched if _fileno(file) in ready] for watched in (readers, writers)), []


REPLACEMENTS = {select.select: _select, select.poll: Poll, socket.getaddrinfo: _getaddrinfo}


def install() -> None:
    socket.socket = Socket
    socket.getfqdn = lambda name="": name or "localhost"
    socket.gethostname = lambda: kernel.current.process.host
    select.epoll = Epoll
