"""Crash points for tests: the daemon kills itself with SIGKILL at the point that INFCTL_CRASH_AT names."""

import os
import signal

_CRASH_AT = os.environ.get("INFCTL_CRASH_AT", "")


def point(name: str) -> None:
    if _CRASH_AT and name == _CRASH_AT:
        os.kill(os.getpid(), signal.SIGKILL)
