"""Appends lines to the access log from a thread, so that a slow or full disk costs lines but never delays a request.

The file is opened again for each batch, so rotating it needs no signal.
"""

import asyncio
import os
import threading
from collections import deque
from pathlib import Path

import structlog

FLUSH_SECONDS = 0.25  # `tail -f` still looks live
CLOSE_SECONDS = 1.0  # a hung disk must not delay a restart
MAX_QUEUED_LINES = 20_000  # about 10 MB while the disk hangs
log = structlog.get_logger()


class AccessLog:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines: deque[bytes] = deque()
        self._overflowed = 0  # counted by the event loop
        self._unwritten = 0  # counted by the thread
        self.problem = ""  # what `doctor` reports, as "cause; hint"
        self._is_mid_line = False
        self._closing = threading.Event()
        # not an executor's thread, which on a hung disk would keep the process from exiting
        self._thread = threading.Thread(target=self._run, name="access-log", daemon=True)
        self._thread.start()

    @property
    def dropped_lines(self) -> int:
        return self._overflowed + self._unwritten

    def append(self, line: bytes) -> None:
        if len(self._lines) < MAX_QUEUED_LINES:
            self._lines.append(line + b"\n")
        else:
            self._overflowed += 1

    async def close(self) -> None:
        self._closing.set()
        await asyncio.to_thread(self._thread.join, CLOSE_SECONDS)

    def _run(self) -> None:
        self._write(b"")  # reports a wrong path at once
        is_last = False
        while not is_last:
            is_last = self._closing.wait(FLUSH_SECONDS)
            if lines := [self._lines.popleft() for _ in range(len(self._lines))]:
                self._write(b"".join(lines))

    def _write(self, data: bytes) -> None:
        try:
            descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
            with open(descriptor, "wb", buffering=0) as file:
                if self._is_mid_line and os.fstat(descriptor).st_size:
                    file.write(b"\n")  # ends the line that a full disk cut short
                self._is_mid_line = False
                while data:
                    written = file.write(data)
                    self._is_mid_line = not data.endswith(b"\n", 0, written)
                    data = data[written:]
        except OSError as error:
            self._unwritten += data.count(b"\n")
            hint = "check the folder and its free space; under systemd, use one in /var/log/infctl-gateway"
            if not self.problem:
                log.warning("access_log.failed", path=str(self._path), why=error.strerror, hint=hint)
            self.problem = f"cannot write its access log {self._path} ({error.strerror}); {hint}"
        else:
            self.problem = ""
