"""Fits the process of `infctl serve` to a container or a job. Call these before any thread starts."""

import os
import signal
import sys

_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD}


def restart_in_utf8() -> None:
    """Under an ASCII locale, run this command again in UTF-8 mode, so that names, keys and paths can have accents."""
    if sys.getfilesystemencoding() == "ascii":
        os.execve(sys.executable, [sys.executable, "-Xutf8", *sys.orig_argv[1:]], os.environ | {"PYTHONUTF8": "1"})


def fork_if_init() -> None:
    """As pid 1, return in a child. The parent reaps orphans, forwards signals and exits with the child's status."""
    if os.getpid() != 1:
        return
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    while True:
        received = signal.sigwaitinfo(_SIGNALS).si_signo
        if received != signal.SIGCHLD:
            os.kill(child, received)
        while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG):
            if exited.si_pid == child:
                os._exit(exited.si_status + (0 if exited.si_code == os.CLD_EXITED else 128))
