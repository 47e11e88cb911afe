"""The interface shared by the /dev/kmsg and journald sources."""

import os
import select
from collections.abc import Callable
from typing import Protocol

from infctl_daemon.gpu.kernel.pipeline import LogPipeline


class SourceEnded(Exception):
    """The log cannot be read any further; reopen it after a pause."""


class LogSource(Protocol):
    """`run` feeds the pipeline until it is woken or raises SourceEnded. It calls `up` once reading works.

    The constructor raises OSError if the log cannot be opened.
    """

    name: str

    def run(self, pipeline: LogPipeline, on_up: Callable[[], None]) -> None: ...


class Waker:
    """Interrupts a poll from any thread. Once woken, it stays woken."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.woken = False

    def wake(self) -> None:
        if not self.woken:
            self.woken = True
            os.eventfd_write(self.fd, 1)

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until woken."""
        poll = select.poll()
        poll.register(self.fd, select.POLLIN)
        poll.poll(seconds * 1000)

    def close(self) -> None:
        os.close(self.fd)
