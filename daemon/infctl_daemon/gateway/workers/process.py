"""One worker process, as its supervisor sees it."""

import asyncio
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import aiohttp

from infctl.domain.errors import DeadlineExceeded, InfctlError
from infctl_daemon.gateway.handover import shorten_path
from infctl_daemon.gateway.workers import messages
from infctl_daemon.gateway.workers.messages import Stage
from infctl_daemon.runtime import log as logging

LATE_SECONDS = 1.0  # without a report, after which other workers get the new connections
HUNG_SECONDS = 20  # and after which it is killed; as the unit's watchdog
START_SECONDS = 60
CROWDED_RATIO = 1.2  # with the slack, chance alone seldom stops a worker's accepts
CROWDED_SLACK = 4


class WorkerProcess:
    """`admin` reaches its admin API; `error` is why it has failed, if that is known. Raises OSError."""

    def __init__(self, start: messages.Start) -> None:
        assert start.settings.usage_descriptor is not None
        self.name = start.settings.process_name
        self.report = messages.Report()
        self.error: InfctlError | None = None
        self.was_opened = False
        self._is_crowded = False
        self._reported_at = 0.0
        self._passed_since_report = 0
        self._passed_at = 0.0
        self._admin_socket, self._admin_path = _listen_privately()
        self._connections, self._connections_end = messages.make_pair()
        self._channel, channel_end = messages.make_pair()
        with channel_end:
            arguments = [str(channel_end.fileno()), logging.current_level()]
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", "infctl_daemon.gateway.workers.worker", *arguments],
                pass_fds=[channel_end.fileno(), start.settings.usage_descriptor],
            )
        connector = aiohttp.UnixConnector(f"/proc/self/fd/{self._admin_path}", force_close=True)
        self.admin = aiohttp.ClientSession("http://worker", connector=connector, timeout=aiohttp.ClientTimeout())
        self.send(start)

    def send(self, message: messages.Message) -> None:
        messages.send(self._channel, message)

    def open(self, message: messages.Open, peer_descriptors: Sequence[int]) -> None:
        self.was_opened = True
        with self._connections_end as connections, self._admin_socket as admin:
            messages.send(self._channel, message, [connections.fileno(), admin.fileno(), *peer_descriptors])

    @property
    def load(self) -> tuple[bool, bool, int, float]:
        """The worker with the lowest gets the next connection."""
        is_late = time.monotonic() - self._reported_at > LATE_SECONDS
        return is_late, not self.report.routable, self.report.connections + self._passed_since_report, self._passed_at

    def compare_connections(self, fewest: int) -> None:
        """Tell it whether it has far more than another worker, as it does after that one was replaced."""
        is_crowded = self.report.connections > CROWDED_RATIO * fewest + CROWDED_SLACK
        if is_crowded != self._is_crowded:
            self._is_crowded = is_crowded
            self.send(messages.SetCrowded(is_crowded))

    def pass_connection(self, connection: socket.socket) -> bool:
        """Return False if it does not serve, or has a few hundred connections waiting."""
        if self.report.stage is not Stage.OPEN:
            return False
        try:
            socket.send_fds(self._connections, [b"c"], [connection.fileno()])
        except OSError:
            return False
        self._passed_since_report += 1
        self._passed_at = time.monotonic()
        return True

    async def follow(self) -> AsyncIterator[messages.Message]:
        """Yield its messages until it exits or hangs."""
        seconds_left = START_SECONDS  # counted one by one, so that a pause of the whole host counts once
        while seconds_left:
            try:
                async with asyncio.timeout(1.0):
                    message, _ = await messages.receive(self._channel)
            except TimeoutError:
                seconds_left -= 1
                continue
            except EOFError:
                return
            seconds_left = HUNG_SECONDS
            if isinstance(message, InfctlError):
                self.error = message
            elif isinstance(message, messages.Report):
                self.report = message
                self._reported_at = time.monotonic()
                self._passed_since_report = 0
            yield message
        self.error = DeadlineExceeded(f"{self.name} hangs", hint="check this host's load and memory")

    async def close(self) -> None:
        self.process.kill()
        for sock in (self._channel, self._connections, self._connections_end, self._admin_socket):
            sock.close()
        await self.admin.close()
        os.close(self._admin_path)
        await asyncio.to_thread(self.process.wait)


def _listen_privately() -> tuple[socket.socket, int]:
    """Return a listening Unix socket, and a descriptor of its deleted file, which is the only way to reach it."""
    with tempfile.TemporaryDirectory() as folder, shorten_path(Path(folder, "admin")) as path:
        server = socket.create_server(path, family=socket.AF_UNIX)
        return server, os.open(path, os.O_PATH)
