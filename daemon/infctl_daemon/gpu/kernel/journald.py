"""Reads kernel messages from journald when /dev/kmsg cannot be opened.

Only entries from the kernel transport count. The source is up only after the first entry, because `journalctl` waits
silently if there is no journal. The child is stopped with the reader, through its own handle.
"""

import os
import select
import subprocess
import time
from collections.abc import Callable
from typing import Any

import msgspec

from infctl_daemon.gpu.kernel.pipeline import LogPipeline
from infctl_daemon.gpu.kernel.source import SourceEnded, Waker

FIRST_ENTRY_SECONDS = 10.0  # seconds until the first entry
_MAX_ENTRY_BYTES = 1 << 20  # longest entry
_READ_BYTES = 1 << 16
_STDERR_TAIL_BYTES = 2048
_EXIT_WAIT_SECONDS = 1.0


def command(program: str, cursor: str) -> list[str]:
    """Return the command. It repeats the entry at `cursor`, which proves that this is the same journal."""
    start = f"--cursor={cursor}" if cursor else "--boot"
    return [program, "-k", "-o", "json", "--all", "--no-pager", "-f", "-n", "all", start]


class JournaldSource:
    """One run of `journalctl`. Raises OSError when it cannot be started."""

    name = "journal"

    def __init__(self, program: str, waker: Waker, cursor: str, first: float | None = None) -> None:
        self._waker = waker
        self._cursor = cursor
        self._first_entry_seconds = FIRST_ENTRY_SECONDS if first is None else first
        self._deadline = time.monotonic() + self._first_entry_seconds
        self._has_entry = False
        self._partial_line = b""
        self._dropping = False
        self._stderr_tail = b""
        self._child = subprocess.Popen(
            command(program, cursor),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    @property
    def pid(self) -> int:
        return self._child.pid

    def run(self, pipeline: LogPipeline, on_up: Callable[[], None]) -> None:
        assert self._child.stdout is not None and self._child.stderr is not None
        out = self._child.stdout.fileno()
        err = self._child.stderr.fileno()
        os.set_blocking(out, False)
        os.set_blocking(err, False)
        poll = select.poll()
        for fd in (out, err, self._waker.fd):
            poll.register(fd, select.POLLIN)
        pipeline.opened()
        try:
            while True:
                timeout_ms = None if self._has_entry else max(0.0, self._deadline - time.monotonic()) * 1000
                ready = [fd for fd, _ in poll.poll(timeout_ms)]
                if self._waker.woken:
                    return
                if not self._has_entry and time.monotonic() >= self._deadline:
                    raise SourceEnded(f"journalctl returned no kernel message within {self._first_entry_seconds:g} s")
                if err in ready and not self._read_stderr(err):
                    poll.unregister(err)
                if out in ready:
                    self._read(out, pipeline, on_up)
        except SourceEnded:
            if not self._has_entry and self._cursor:
                pipeline.forget()  # the cursor's journal is gone or was replaced
            raise
        except OSError as error:
            raise SourceEnded(f"journalctl: {error.strerror or error}") from None
        finally:
            self._stop_child()

    def _read_stderr(self, err: int) -> bool:
        """Keep the tail of stderr. Return False at EOF."""
        try:
            chunk = os.read(err, _READ_BYTES)
        except BlockingIOError:
            return True
        self._stderr_tail = (self._stderr_tail + chunk)[-_STDERR_TAIL_BYTES:]
        return bool(chunk)

    def _read(self, out: int, pipeline: LogPipeline, on_up: Callable[[], None]) -> None:
        try:
            data = os.read(out, _READ_BYTES)
        except BlockingIOError:
            return
        if not data:
            raise SourceEnded(self._describe_exit())
        pipeline.tick()
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            if self._dropping:
                self._dropping = False
                pipeline.lose(1)
            elif self._handle_line(line, pipeline) and not self._has_entry:
                self._has_entry = True
                on_up()
        if len(self._partial_line) > _MAX_ENTRY_BYTES:
            self._partial_line = b""
            self._dropping = True
        pipeline.save_position()

    def _handle_line(self, line: bytes, pipeline: LogPipeline) -> bool:
        """Handle one line from journalctl. Return True if it is a kernel entry."""
        try:
            fields = msgspec.json.decode(line, type=dict[str, Any])
        except msgspec.MsgspecError:
            if line.strip():
                pipeline.report_malformed(line, "not a journal entry")
            return False
        if fields.get("_TRANSPORT") != "kernel":
            return False
        cursor = fields.get("__CURSOR")
        cursor = cursor if isinstance(cursor, str) else ""
        if cursor and cursor == self._cursor:
            return True  # delivered by a previous run
        text = message(fields.get("MESSAGE"))
        if text is None:
            pipeline.lose(1)
            return True
        mono = parse_timestamp(fields.get("__MONOTONIC_TIMESTAMP"))
        wall = parse_timestamp(fields.get("__REALTIME_TIMESTAMP"))
        pipeline.entry(
            text,
            kernel=fields.get("SYSLOG_FACILITY") == "0",
            at=time.time() if wall is None else wall,
            replayed=not self._cursor and pipeline.is_before_start(mono, wall),
            cursor=cursor,
        )
        return True

    def _describe_exit(self) -> str:
        try:
            code: object = self._child.wait(_EXIT_WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            code = "?"
        last_line = self._stderr_tail.decode(errors="replace").strip().rpartition("\n")[2]
        return f"journalctl exited with {code}" + (f": {last_line[:200]}" if last_line else "")

    def _stop_child(self) -> None:
        for pipe in (self._child.stdout, self._child.stderr):
            if pipe is not None:
                pipe.close()
        for stop in (self._child.terminate, self._child.kill):
            stop()
            try:
                self._child.wait(_EXIT_WAIT_SECONDS)
                return
            except subprocess.TimeoutExpired:
                continue


def message(value: object) -> str | None:
    """Decode an entry's MESSAGE, which is a list of bytes if it is not UTF-8. Return None if it is unavailable."""
    if isinstance(value, str):
        return value
    if isinstance(value, list) and all(isinstance(byte, int) and 0 <= byte < 256 for byte in value):
        return bytes(value).decode(errors="replace")
    return None


def parse_timestamp(value: object) -> float | None:
    """Convert a timestamp string in microseconds to seconds."""
    if isinstance(value, str) and value.isdigit() and len(value) < 20:
        return int(value) / 1e6
    return None
