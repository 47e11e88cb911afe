"""The API keys that are good now, taken from the keys file whenever it changes.

Kept true: a new file that cannot be used leaves the last good one in force, and is said once; how long a look-up takes
says nothing of the keys: what is looked up is mixed with a secret of this process.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from bisect import bisect
from pathlib import Path

from infctl.domain.api_key import ApiKey
from infctl.domain.errors import ConfigError
from infctl_daemon.runtime.file_mark import file_mark
from infctl_daemon.runtime.log import Logger, told

LOOK_EVERY = 1.0


class Keyring:
    """Without a file it knows no key."""

    def __init__(self, path: Path | None, log: Logger) -> None:
        """Raises ConfigError."""
        self._path = path
        self._log = log
        self._secret = os.urandom(32)
        self._keys: dict[bytes, ApiKey] = {}
        self._certificates: dict[str, ApiKey] = {}
        self._readings = 0
        self._expiries: list[float] = []
        self._mark = file_mark(self._path)
        if path is not None:
            self._take(_load(path))

    def of(self, key: str) -> ApiKey | None:
        """The entry of a key that a client shows, expired ones too."""
        return self._keys.get(self._mixed(hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()))

    def of_certificate(self, name: str) -> ApiKey:
        """The entry for a client certificate with this CN; one without an entry has no limits and no rights."""
        return self._certificates.get(name) or ApiKey(name)

    def edition(self) -> tuple[int, int]:
        """Another one after each new file, and each time that a key has expired."""
        return self._readings, bisect(self._expiries, time.time())

    async def run(self) -> None:
        """Look for a new file until cancelled."""
        while self._path is not None:
            await asyncio.sleep(LOOK_EVERY)
            if (mark := file_mark(self._path)) == self._mark:
                continue
            self._mark = mark
            try:
                keys = await asyncio.to_thread(_load, self._path)
            except ConfigError as error:
                self._log.error("the new keys file cannot be used: the last one counts on", **told(error))
                continue
            self._take(keys)
            self._log.info("keys.read", file=str(self._path), keys=len(keys))

    def _take(self, keys: list[ApiKey]) -> None:
        now = time.time()
        self._readings += 1
        self._expiries = sorted(key.expires_at for key in keys)
        self._keys = {self._mixed(key.digest): key for key in keys if key.digest}
        self._certificates = {key.name: key for key in keys if not key.digest}
        if expired := sorted({key.name for key in keys if key.expired(now)}):
            self._log.warning("keys that have expired are still in the file", names=expired)

    def _mixed(self, digest: bytes) -> bytes:
        return hashlib.blake2b(digest, key=self._secret, digest_size=32).digest()


def _load(path: Path) -> list[ApiKey]:
    from infctl.config.api_keys import load_keys  # pydantic: not needed by a gateway without keys

    return load_keys(path)
