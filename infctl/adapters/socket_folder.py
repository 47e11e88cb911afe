"""A private folder for Unix sockets, at a path that can be part of an etcd endpoint."""

import contextlib
import os
import re
import shutil
import socket
import stat
import tempfile
from pathlib import Path

_USABLE_PATH = re.compile(r"[\w./@-]{1,85}", re.ASCII)  # a socket's has at most 107 bytes, and it goes into a URL
_RECORD = "sockets.path"


def open_socket_folder(state: Path) -> Path:
    """Return `state` if it will do, or else a folder in /tmp that stays the same until it is closed."""
    with contextlib.suppress(OSError):
        state.chmod(0o700)
    is_fit = _is_private(state) and _takes_sockets(state)
    if is_fit and _USABLE_PATH.fullmatch(str(state)):
        return state
    temporary = _find_temporary(state) or Path(tempfile.mkdtemp(prefix="infctl-", dir="/tmp"))
    (state / _RECORD).write_text(temporary.name)
    if not is_fit:
        return temporary
    with contextlib.suppress(FileExistsError):
        (temporary / "etcd").symlink_to(state)
    return temporary / "etcd"


def close_socket_folder(state: Path) -> None:
    if temporary := _find_temporary(state):
        shutil.rmtree(temporary, ignore_errors=True)


def _find_temporary(state: Path) -> Path | None:
    """Create the recorded folder again if it is gone. Another user may have taken its name."""
    with contextlib.suppress(OSError, ValueError):
        name = (state / _RECORD).read_text()
        if re.fullmatch(r"infctl-\w+", name):
            folder = Path("/tmp", name)
            folder.mkdir(mode=0o700, exist_ok=True)
            return folder if _is_private(folder) else None
    return None


def _is_private(folder: Path) -> bool:
    status = folder.lstat()
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def _takes_sockets(folder: Path) -> bool:
    """Some network and FUSE file systems do not."""
    descriptor = os.open(folder, os.O_PATH)
    path = f"/proc/self/fd/{descriptor}/probe-{os.urandom(4).hex()}"
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.bind(path)
        os.unlink(path)
    except OSError:
        return False
    finally:
        os.close(descriptor)
    return True
