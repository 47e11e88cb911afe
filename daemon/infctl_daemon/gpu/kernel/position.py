"""Persists the read position in the kernel log across daemon restarts.

A position is written a second after its events were delivered, so a crash repeats some lines but loses none. A separate
thread replaces the file, so a slow disk does not block reading. A position is valid only within its boot.
"""

import threading
from pathlib import Path

import msgspec

from infctl_daemon.proc.state_file import write_durably
from infctl_daemon.runtime.log import Logger

WRITE_DELAY_SECONDS = 1.0
_MAX_CURSOR_CHARS = 512
_SEQ_LIMIT = 1 << 63


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """`seq` of the last /dev/kmsg record (-1: none) and `cursor` of the last journal entry ("": none)."""

    v: int = 1
    boot_id: str = ""
    seq: int = -1
    cursor: str = ""


def read_position(path: Path, boot_id: str) -> Position:
    """Return the saved position, or an empty one if the file is missing, invalid or from another boot."""
    try:
        saved = msgspec.json.decode(path.read_bytes(), type=Position)
    except OSError, msgspec.MsgspecError:
        saved = Position()
    if not boot_id or saved.boot_id != boot_id:
        return Position(boot_id=boot_id)
    is_valid_cursor = saved.cursor.isascii() and saved.cursor.isprintable() and len(saved.cursor) <= _MAX_CURSOR_CHARS
    return Position(
        boot_id=boot_id,
        seq=saved.seq if -1 <= saved.seq < _SEQ_LIMIT else -1,
        cursor=saved.cursor if is_valid_cursor else "",
    )


class PositionWriter:
    """Writes an offered position after `every` seconds.

    `offer` never blocks. `close` writes the latest position at once and waits for that, with a deadline.
    """

    def __init__(self, path: Path, log: Logger, every: float = WRITE_DELAY_SECONDS) -> None:
        self._path = path
        self._log = log
        self._delay = every
        self._offered: Position | None = None
        self._saved: Position | None = None
        self._dirty = threading.Event()
        self._closing = threading.Event()
        self._last_error = ""
        self._thread = threading.Thread(target=self._run, name="kernel-position", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def offer(self, position: Position) -> None:
        if position != self._offered:
            self._offered = position
            self._dirty.set()

    def close(self, deadline: float = 5.0) -> None:
        """Flush and stop. Never raises: an unsaved position only causes repeated lines."""
        self._closing.set()
        self._dirty.set()
        if self._thread.is_alive():
            self._thread.join(deadline)

    def _run(self) -> None:
        closing = False
        while not closing:
            self._dirty.wait()
            self._dirty.clear()
            delayed = self._offered
            closing = self._closing.wait(self._delay)
            self._write(self._offered if closing else delayed)

    def _write(self, offered: Position | None) -> None:
        if offered is None or offered == self._saved:
            return
        try:
            write_durably(self._path, msgspec.json.encode(offered))
        except OSError as error:
            why = error.strerror or str(error)
            if why != self._last_error:
                self._log.warning("cannot save the kernel log position", path=str(self._path), why=why)
            self._last_error = why
            return
        self._saved = offered
        if self._last_error:
            self._log.info("kernel log position saved again")
        self._last_error = ""
