"""Tells this process's own trouble from a peer's, so that it is never held against an engine."""

import errno

_LIMITS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_DISK = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG)
_NETWORK = (errno.EADDRNOTAVAIL, errno.ENETDOWN, errno.ENETUNREACH)


def is_local_error(error: BaseException | None) -> bool:
    """Check whether the error, or one that led to it, comes from this host's limits, disk or network."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (*_LIMITS, *_DISK, *_NETWORK):
            return True
        error = error.__context__
    return False
