"""What a supervisor and its workers send each other. Only they have the socket pair, so messages are pickled."""

import contextlib
import pickle
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum

from infctl.domain.errors import InfctlError
from infctl_daemon.gateway.cli import GatewaySettings
from infctl_daemon.gateway.handover import MAX_SOCKETS, wait_readable

REPORT_SECONDS = 0.25
MAX_BYTES = 128 * 1024


class Stage(IntEnum):
    STARTING = 0
    WARM = 1
    OPEN = 2
    RELEASED = 3


@dataclass(frozen=True)
class Start:
    """`routable` is the number of groups to wait for; None: serve at once."""

    settings: GatewaySettings
    routable: int | None


@dataclass(frozen=True)
class Configure:
    """The settings after a reload."""

    settings: GatewaySettings
    log_level: str


@dataclass(frozen=True)
class Open:
    """Comes with the socket on which connections arrive, the private admin socket, and those of a fixed peer port."""

    url: str
    admin: str
    drained: bool


@dataclass(frozen=True)
class SetDrained:
    drained: bool


@dataclass(frozen=True)
class SetStartProblem:
    problem: str


@dataclass(frozen=True)
class SetCrowded:
    """A crowded worker closes each connection after its response, so that pooled connections spread again."""

    crowded: bool


@dataclass(frozen=True)
class Release:
    """`name` and `admin` are the gateway's from now on."""

    successor: str
    name: str
    admin: str


class StopNow:
    """Stop without the grace period that SIGTERM gives."""


@dataclass(frozen=True)
class Report:
    """A worker's state, sent at each change of stage and every REPORT_SECONDS."""

    stage: Stage = Stage.STARTING
    connections: int = 0
    routable: int = 0
    has_table: bool = False


Message = (
    Start | Configure | Open | SetDrained | SetStartProblem | SetCrowded | Release | StopNow | Report | InfctlError
)


def make_pair() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


def send(channel: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    with contextlib.suppress(OSError):  # the other process has exited or hangs, which the reader notices
        socket.send_fds(channel, [pickle.dumps(message)], descriptors)


async def receive(channel: socket.socket) -> tuple[Message, list[socket.socket]]:
    """Return the next message and its sockets. Raises EOFError once the other process has exited."""
    while True:
        await wait_readable(channel)
        # Linux reports a reset once, ahead of the last messages, if the other process left some of ours unread.
        with contextlib.suppress(ConnectionResetError):
            data, descriptors, _, _ = socket.recv_fds(channel, MAX_BYTES, MAX_SOCKETS)
            return pickle.loads(data), [socket.socket(fileno=descriptor) for descriptor in descriptors]
