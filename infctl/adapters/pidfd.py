"""pidfd wrappers, which are safe against pid reuse.

They fall back to raw system calls on Python builds that lack these functions, such as conda-forge's.
"""

import os
import signal

# system call numbers, the same on all architectures
_SYS_OPEN = 434
_SYS_SEND_SIGNAL = 424
_SYS_GETFD = 438


def pidfd_open(pid: int, flags: int = 0) -> int:
    """Open a descriptor that becomes readable when the process exits. Raises OSError, e.g. ProcessLookupError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid, flags)
    return _call(_SYS_OPEN, pid, flags)


def pidfd_send_signal(fd: int, number: int) -> None:
    """Send a signal. Raises OSError, e.g. ProcessLookupError."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(fd, number)
    else:
        _call(_SYS_SEND_SIGNAL, fd, number, None, 0)


def pidfd_getfd(fd: int, number: int) -> int:
    """Copy one of the process's descriptors. Needs Linux 5.6 and the right to trace it. Raises OSError."""
    return _call(_SYS_GETFD, fd, number, 0)


def _call(number: int, *arguments: int | None) -> int:
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    result = int(libc.syscall(ctypes.c_long(number), *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
