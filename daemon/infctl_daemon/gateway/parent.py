"""The main process of the systemd unit: a parent that lets the gateway outlive `systemctl restart` (ADR 15).

systemd starts the next process only once the main one has exited. So the gateway runs as a child, and on SIGWINCH,
which the unit sends for a restart, its parent exits at once. Other signals are forwarded, and the parent exits with its
child. SIGWINCH is ignored by default, so the unit also works with a release that does not know it.
"""

import os
import signal
import socket
from collections.abc import Sequence
from typing import NoReturn

from infctl_daemon.gateway import kept_port

FORWARDED_SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGABRT}
AWAITED_SIGNALS = FORWARDED_SIGNALS | {signal.SIGWINCH, signal.SIGCHLD}


def fork(sockets: Sequence[socket.socket]) -> int:
    """Fork, before any thread exists. The child keeps `sockets`, and returns a pipe that closes with the parent."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, AWAITED_SIGNALS)
    reader, writer = os.pipe()
    if child := os.fork():
        kept_port.close(sockets)
        _supervise(child)
    os.close(writer)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return reader


def _supervise(child: int) -> NoReturn:
    while True:
        signal_number = signal.sigwait(AWAITED_SIGNALS)
        if signal.SIGWINCH in {
            signal_number,
            *signal.sigpending(),
        }:  # the SIGTERM that follows it may be delivered first
            os._exit(0)
        if signal_number in FORWARDED_SIGNALS:
            os.kill(child, signal_number)
            os.kill(child, signal.SIGCONT)  # as systemd does, so that a stopped process acts on it
        elif (wait_result := os.waitpid(child, os.WNOHANG))[0]:
            code = os.waitstatus_to_exitcode(wait_result[1])
            if code == -signal.SIGTERM:  # a clean end for systemd; it may arrive while the child starts or exits
                code = 0
            os._exit(code if code >= 0 else 128 - code)
