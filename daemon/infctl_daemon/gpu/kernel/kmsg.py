"""Reads /dev/kmsg, or a packet-mode pipe or SOCK_SEQPACKET socket in its place. Each read returns one record.

Reads are unbuffered and non-blocking. An overwritten or oversized record counts as a gap.
"""

import errno
import os
import select
import socket
import stat
from collections.abc import Callable

from infctl_daemon.gpu.kernel.pipeline import LogPipeline
from infctl_daemon.gpu.kernel.source import SourceEnded, Waker

RECORD_BYTES = 8192  # a smaller buffer loses the records that do not fit
_BATCH_RECORDS = 128  # records between checks of the clock and the waker
_MAX_READ_ERRORS = 64  # consecutive errors before giving up

Read = Callable[[int, int], bytes]


def open_kmsg(path: str | int) -> int:
    """Open a non-blocking descriptor. Raises OSError, also for a regular file, which has no record boundaries."""
    if isinstance(path, int):
        fd = os.dup(path)
        os.set_blocking(fd, False)
        return fd
    mode = os.stat(path).st_mode
    if stat.S_ISSOCK(mode):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer:
            peer.setblocking(False)
            peer.connect(path)
            return peer.detach()
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        raise OSError(errno.EINVAL, "not a device, pipe or socket", path)
    return os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY)


class KmsgSource:
    """Opens the log on creation (raises OSError) and closes it when `run` ends."""

    name = "kmsg"

    def __init__(self, path: str | int, waker: Waker, read: Read = os.read) -> None:
        self._waker = waker
        self._read = read
        self._failures = 0
        self._fd = open_kmsg(path)
        self._is_device = stat.S_ISCHR(os.fstat(self._fd).st_mode)

    def run(self, pipeline: LogPipeline, on_up: Callable[[], None]) -> None:
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        poll.register(self._waker.fd, select.POLLIN)
        try:
            pipeline.opened()
            on_up()
            while not self._waker.woken:
                # poll first: a pipe without a writer yet reads as EOF
                if poll.poll(0 if pipeline.backlog else None):
                    if self._waker.woken:
                        return
                    pipeline.tick()
                    empty = self._read_batch(pipeline)
                else:
                    empty = True
                if empty and pipeline.backlog and not pipeline.drained() and self._is_device:
                    pipeline.forget()
                    os.lseek(self._fd, 0, os.SEEK_SET)
                pipeline.save_position()
        except OSError as error:
            raise SourceEnded(error.strerror or str(error)) from None
        finally:
            os.close(self._fd)

    def _read_batch(self, pipeline: LogPipeline) -> bool:
        """Read a batch of records. Return True if there are no more."""
        fd = self._fd
        read = self._read
        record = pipeline.record
        for _ in range(_BATCH_RECORDS):
            try:
                raw = read(fd, RECORD_BYTES)
            except BlockingIOError:
                return True
            except OSError as error:
                self._on_read_error(error, pipeline)
                continue
            if not raw:
                raise SourceEnded("end of file")
            self._failures = 0
            record(raw)
        return False

    def _on_read_error(self, error: OSError, pipeline: LogPipeline) -> None:
        self._failures += 1
        if self._failures >= _MAX_READ_ERRORS or error.errno not in (errno.EPIPE, errno.EINVAL):
            raise error
        if error.errno == errno.EINVAL:  # the kernel skipped an oversized record
            pipeline.lose(1, known_gap=True)
        # EPIPE is an overrun: reading resumes at the oldest record, and the sequence gap counts the loss
