"""Reads the kernel log in a thread and delivers GPU events to the event loop.

Invariants: every read failure is reported and retried with backoff; memory stays bounded if the loop is slow; after a
restart, only about the last second of events is repeated, and lines logged during the downtime count as new.
"""

import asyncio
import errno
import math
import os
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

from infctl.domain.gpu.events import GpuEvent, ReaderChanged
from infctl_daemon.gpu.kernel.journald import JournaldSource
from infctl_daemon.gpu.kernel.kmsg import KmsgSource, Read
from infctl_daemon.gpu.kernel.pipeline import Concerns, LogPipeline, Parse, Split
from infctl_daemon.gpu.kernel.position import PositionWriter, read_position
from infctl_daemon.gpu.kernel.source import LogSource, SourceEnded, Waker
from infctl_daemon.proc import procfs
from infctl_daemon.runtime.log import Logger

FILE = "kernel-log.json"
PAUSES = (1.0, 60.0)  # initial and maximum seconds before reopening
_BACKOFF_RESET_SECONDS = 60.0  # seconds of reading after which the backoff resets
_FALLBACK_ERRNOS = (errno.ENOENT, errno.EPERM, errno.EACCES)
_STOP_WAIT_SECONDS = 5.0

OnEvents = Callable[[list[GpuEvent]], None]


class KernelLog:
    """Calls `notify` with new events, in the loop that calls `run` (or `start` and `close`).

    `path` is a device, a packet-mode pipe, a SOCK_SEQPACKET socket, or a descriptor of one, which stays the caller's.
    `journalctl` is the fallback program; "" disables it.
    """

    def __init__(
        self,
        path: str | int,
        folder: Path,
        notify: OnEvents,
        log: Logger,
        *,
        split: Split,
        parse: Parse,
        concerns: Concerns,
        read: Read = os.read,
        boot_id: str | None = None,
        pauses: tuple[float, float] = PAUSES,
        journalctl: str = "journalctl",
    ) -> None:
        self._path = path
        self._log = log
        self._notify = notify
        self._read = read
        self._pauses = pauses
        self._journalctl = journalctl
        boot = procfs.boot_id() if boot_id is None else boot_id
        self._positions = PositionWriter(folder / FILE, log)
        position = read_position(folder / FILE, boot)
        self._pipeline = LogPipeline(position, split, parse, concerns, log, self._wake, self._positions.offer)
        self._waker = Waker()
        self._thread = threading.Thread(target=self._run, name="kernel-log", daemon=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._posted = False
        self._armed = False
        self._up = False
        self._up_since = 0.0
        self._down_reason = "not started"
        self._source = ""

    @property
    def alive(self) -> bool:
        """Whether the reader thread is running, possibly waiting to retry."""
        return self._thread.is_alive()

    @property
    def healthy(self) -> bool:
        """Whether the log is being read."""
        return self._up and self._thread.is_alive()

    @property
    def trouble(self) -> str:
        """Why the log is not being read, or ""."""
        return "" if self.healthy else self._down_reason or "the reader has died"

    @property
    def source(self) -> str:
        """`kmsg`, `journal`, or "" while the log is not being read."""
        return self._source if self.healthy else ""

    @property
    def lost(self) -> int:
        """The number of records lost in this run."""
        return self._pipeline.lost

    @property
    def records(self) -> int:
        return self._pipeline.records

    def inject(self, message: str) -> None:
        """Inject a message as if the kernel had just logged it, for a drill."""
        self._pipeline.inject(message)

    async def run(self) -> None:
        """Read until cancelled."""
        self.start()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await self.close()

    def start(self) -> None:
        """Start the reader. Call from the event loop."""
        self._loop = asyncio.get_running_loop()
        self._positions.start()
        self._thread.start()

    async def close(self) -> None:
        """Deliver the remaining events and save the position, waiting a few seconds at most."""
        self._waker.wake()
        if self._thread.ident is not None:
            await asyncio.to_thread(self._thread.join, _STOP_WAIT_SECONDS)
        if self._timer is not None:
            self._timer.cancel()
        if self._thread.is_alive():
            self._log.error("the kernel log reader did not stop")
        else:
            self._waker.close()
        self._hand_over(everything=True)
        self._loop = None
        await asyncio.to_thread(self._positions.close)

    def _wake(self, at_once: bool) -> None:
        """Schedule at most one delivery. Called from any thread, with the pipeline's lock held."""
        if self._posted or (self._armed and not at_once):
            return
        loop = self._loop
        if loop is None:
            return
        self._posted = self._armed = True
        try:
            loop.call_soon_threadsafe(self._deliver)
        except RuntimeError:  # the loop is closed
            self._loop = None

    def _deliver(self) -> None:
        loop = self._loop
        if loop is None:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        # reset before taking, so that later records schedule another delivery
        self._posted = self._armed = False
        due = self._hand_over()
        if due < math.inf:
            self._armed = True
            self._timer = loop.call_later(max(0.0, due - time.monotonic()), self._deliver)

    def _hand_over(self, everything: bool = False) -> float:
        events = self._pipeline.take(everything)
        try:
            if events:
                self._notify(events)
        except Exception:
            self._log.exception("could not handle kernel log events", events=len(events))
        return self._pipeline.confirm_delivery()

    def _run(self) -> None:
        pause = self._pauses[0]
        try:
            while not self._waker.woken:
                self._up_since = math.inf
                try:
                    self._open().run(self._pipeline, self._on_up)
                    return
                except SourceEnded as ended:
                    self._on_failure(str(ended))
                except OSError as error:
                    self._on_failure(error.strerror or str(error))
                except Exception as error:
                    self._log.exception("the kernel log reader failed")
                    self._on_failure(f"{type(error).__name__}: {error}")
                if time.monotonic() - self._up_since >= _BACKOFF_RESET_SECONDS:
                    pause = self._pauses[0]
                self._waker.sleep(pause)
                pause = min(pause * 2, self._pauses[1])
        except BaseException as error:
            self._log.exception("the kernel log reader has died")
            self._on_failure(f"the reader has died: {type(error).__name__}: {error}")

    def _open(self) -> LogSource:
        source: LogSource
        try:
            source = KmsgSource(self._path, self._waker, self._read)
        except OSError as error:
            why = f"{self._path}: {error.strerror or error}"
            if error.errno not in _FALLBACK_ERRNOS or not self._journalctl or isinstance(self._path, int):
                raise OSError(error.errno, why) from None
            program = shutil.which(self._journalctl)
            if program is None:
                raise OSError(error.errno, f"{why}; journalctl is not installed either") from None
            source = JournaldSource(program, self._waker, self._pipeline.position.cursor)
        self._source = source.name
        return source

    def _on_up(self) -> None:
        self._up_since = time.monotonic()
        self._up = True
        self._down_reason = ""
        self._log.info("reading the kernel log", source=self._source, path=str(self._path))
        self._pipeline.change(ReaderChanged(True))

    def _on_failure(self, why: str) -> None:
        is_reported = not self._up and why == self._down_reason
        self._up = False
        self._down_reason = why
        if not is_reported:
            self._log.warning("cannot read the kernel log; retrying", why=why)
            self._pipeline.change(ReaderChanged(False, why))
