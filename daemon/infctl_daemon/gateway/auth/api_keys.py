"""The current API keys, reloaded whenever the keys file changes.

Invariants: an invalid file is logged once and the previous keys stay in force. Lookup time reveals nothing about the
keys, because digests are rehashed with a per-process secret.
"""

import asyncio
import hashlib
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.domain.api_key import ApiKey
from infctl.domain.errors import ConfigError
from infctl_daemon.runtime.file_stamp import file_stamp
from infctl_daemon.runtime.log import Logger, error_fields

if TYPE_CHECKING:
    from infctl.config.security.api_keys import KeysDocument

POLL_INTERVAL = 1.0  # a revoked key starts requests for at most this long


class ApiKeyStore:
    """Looks up keys and client certificates. It is empty without a file."""

    def __init__(self, path: Path | None, log: Logger) -> None:
        """Load the file. Raises ConfigError."""
        self.path = path
        self._log = log
        self._secret = os.urandom(32)
        self._keys: dict[bytes, ApiKey] = {}
        self._certificates: dict[str, ApiKey] = {}
        self._ids: set[str] = set()
        self.allows_anonymous = False
        self.opens_operator_routes = False
        self._stamp = file_stamp(self.path)
        if path is not None:
            self._replace(_load(path))

    @property
    def is_empty(self) -> bool:
        return not self._ids

    def of(self, key: str) -> ApiKey | None:
        """Return the entry for a client's key, even if it has expired."""
        return self._keys.get(self._keyed_hash(hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()))

    def of_certificate(self, name: str) -> ApiKey:
        """Return the entry for a certificate's CN. An unlisted CN gets no limits and no operator rights."""
        return self._certificates.get(name) or ApiKey(name)

    async def find_missing(self, key_ids: set[str]) -> set[str]:
        """Return those that the file lacks right now. None is missing from a file that is empty, invalid or gone."""
        missing = key_ids - self._ids
        if not missing or self.path is None:
            return set()
        try:
            document = await asyncio.to_thread(_load, self.path)
            is_empty = not self.path.stat().st_size  # as for the whole time that `COMMAND > FILE` runs
        except ConfigError, OSError:
            return set()
        return set() if is_empty else missing - {key.id for key in document.api_keys()}

    async def run(self) -> None:
        """Poll the file for changes until cancelled."""
        while self.path is not None:
            await asyncio.sleep(POLL_INTERVAL)
            if (stamp := file_stamp(self.path)) == self._stamp:
                continue
            self._stamp = stamp
            try:
                document = await asyncio.to_thread(_load, self.path)
            except ConfigError as error:
                self._log.error("the new keys file cannot be used; keeping the previous keys", **error_fields(error))
                continue
            self._replace(document)
            self._log.info("keys.read", file=str(self.path), keys=len(document.keys))

    def _replace(self, document: KeysDocument) -> None:
        now = time.time()
        keys = document.api_keys()
        self.allows_anonymous = document.anonymous
        self.opens_operator_routes = document.open_operator_routes
        self._keys = {self._keyed_hash(key.digest): key for key in keys if key.digest}
        self._ids = {key.id for key in keys}
        self._certificates = {key.name: key for key in keys if not key.digest}
        if expired := sorted({key.name for key in keys if key.expired(now)}):
            self._log.warning("the keys file contains expired keys", names=expired)

    def _keyed_hash(self, digest: bytes) -> bytes:
        return hashlib.blake2b(digest, key=self._secret, digest_size=32).digest()


def _load(path: Path) -> KeysDocument:
    from infctl.config.security.api_keys import load_keys  # pydantic: not needed by a gateway without keys

    return load_keys(path)
