"""Replaces a configuration file atomically."""

import os
from pathlib import Path

from infctl.domain.errors import ConfigError


def replace_file(path: Path, text: str, *, mode: int = 0o666) -> None:
    """Write the file atomically and durably, keeping its owner and mode. A new one gets `mode`.

    Raises ConfigError.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        if path.exists():
            mode = 0o600  # until it has the old owner and mode, also if we are killed before that
        try:
            with open(temporary, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, mode)) as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            if path.exists():
                old = path.stat()
                new = temporary.stat()
                if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
                    os.chown(temporary, old.st_uid, old.st_gid)
                os.chmod(temporary, old.st_mode & 0o777)
            os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written: {error.strerror or error}") from None
