"""Replaces files atomically: a reader sees the old content or the new, even if the writer is killed."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from infctl.domain.errors import ConfigError, InfctlError


@contextmanager
def open_replacement(path: Path, *, mode: int = 0o666, durable: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file that replaces `path` if the block succeeds. Raises OSError.

    The umask applies to `mode`. A `durable` file survives a power loss. Threads and processes may write at once.
    """
    name = os.fsdecode(os.fsencode(path.name)[:200])  # with the suffix, it must fit in 255 bytes
    temporary = path.with_name(f".{name}.{os.getpid()}.{threading.get_native_id()}.tmp")
    temporary.unlink(missing_ok=True)  # a killed writer's file may have another mode
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            file.flush()
            if durable:
                os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


@contextmanager
def open_export(path: Path) -> Iterator[BinaryIO]:
    """Yield a private file that replaces the one that a user has named. Raises InfctlError."""
    try:
        if path.is_symlink() or (path.exists() and not path.is_file()):  # root would replace /dev/stdout itself
            raise OSError("not a regular file")
        with open_replacement(path, mode=0o600, durable=False) as file:
            yield file
    except OSError as error:
        raise InfctlError(f"{path}: {error.strerror or error}", reason="CannotWrite") from None


def list_temporaries(folder: Path, name: str = "*") -> list[Path]:
    """List the unfinished replacements of the file `name`, or of all files."""
    return list(folder.glob(f".{name}.[0-9]*.tmp"))


def replace_file(path: Path, text: str, *, mode: int = 0o666) -> None:
    """Write a configuration file durably, keeping its owner and mode. A new one gets `mode`. Raises ConfigError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        old = path.stat() if path.exists() else None
        with open_replacement(path, mode=0o600 if old else mode) as file:  # private until it has the old owner
            if old:
                new = os.fstat(file.fileno())
                if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
                os.fchmod(file.fileno(), old.st_mode & 0o777)
            file.write(text.encode())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written: {error.strerror or error}") from None
