"""systemd's notify protocol: `READY=1`, `STATUS=…`, `RELOADING=1`, `STOPPING=1`, `WATCHDOG=1`, `FDSTORE=1`.

Calls never block or raise, and do nothing without NOTIFY_SOCKET. The variables are removed from the environment so that
child processes cannot notify on our behalf.
"""

import array
import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import MutableMapping, Sequence


class Notifier:
    """`watchdog` is systemd's watchdog timeout in seconds, or 0 if it is disabled."""

    def __init__(self, address: str = "", watchdog: float = 0.0) -> None:
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self.watchdog = watchdog

    @classmethod
    def from_environment(cls, environ: MutableMapping[str, str] = os.environ) -> Notifier:
        address = environ.pop("NOTIFY_SOCKET", "")
        usec = environ.pop("WATCHDOG_USEC", "")
        pid = environ.pop("WATCHDOG_PID", "")
        is_for_this_process = not pid or pid == str(os.getpid())
        return cls(address, int(usec) / 1e6 if usec.isdecimal() and is_for_this_process else 0.0)

    def ready(self, status: str) -> None:
        self._send(f"READY=1\nSTATUS={status}")

    def status(self, text: str) -> None:
        self._send(f"STATUS={text}")

    def alive(self) -> None:
        self._send("WATCHDOG=1")

    def reloading(self) -> None:
        """Report a reload, which lasts until the next `ready`."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self, seconds: float) -> None:
        """Report shutdown and ask systemd to wait `seconds` for it."""
        self._send(f"STOPPING=1\nEXTEND_TIMEOUT_USEC={int(seconds * 1e6)}")

    def keep_sockets(self, descriptors: Sequence[int]) -> None:
        """Have systemd keep these open, and pass them to the unit's next process."""
        self._send("FDSTORE=1\nFDNAME=kept", descriptors)

    def drop_sockets(self) -> None:
        self._send("FDSTOREREMOVE=1\nFDNAME=kept")

    def detach(self) -> None:
        """Send nothing more: the unit belongs to another process now."""
        self._address = ""

    def _send(self, text: str, descriptors: Sequence[int] = ()) -> None:
        if not self._address:
            return
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
            sock.sendmsg([text.encode()], rights, 0, self._address)


def feed_watchdog(notifier: Notifier, *, alarm: bool = False) -> None:
    """Ping the watchdog from the running loop, so that a stalled loop stops the pings.

    Pings go out three times per timeout, so one late or lost ping is harmless. With `alarm`, a stalled process also
    dies of SIGALRM soon after the timeout, in case systemd no longer watches it.
    """
    if not notifier.watchdog:
        return
    loop = asyncio.get_running_loop()

    def ping() -> None:
        notifier.alive()
        if alarm:
            signal.setitimer(signal.ITIMER_REAL, 1.5 * notifier.watchdog)
        loop.call_later(notifier.watchdog / 3, ping)

    ping()
