"""Loads each tokenizer once and verifies its digest. An endpoint whose tokenizer file has changed is not routable."""

import asyncio
import hashlib
import os
from pathlib import Path

import structlog
from tokenizers import Tokenizer

from infctl.domain.errors import ConfigError
from infctl_daemon.proc.state_file import write_durably

log = structlog.get_logger()
CACHED_FILES = 32


class TokenizerCache:
    """Tokenizers by digest. Loading runs in a thread. Files fetched from a node are stored in the folder `cache`."""

    def __init__(self, cache: Path | None = None) -> None:
        self._cache = cache
        self._loaded: dict[str, Tokenizer] = {}
        self._loading: dict[str, asyncio.Task[Tokenizer]] = {}

    @property
    def count(self) -> int:
        """The number of loaded tokenizers. None is ever evicted."""
        return len(self._loaded)

    def get(self, digest: str) -> Tokenizer | None:
        return self._loaded.get(digest)

    async def load(self, path: str, digest: str) -> Tokenizer:
        """Return the tokenizer. Raises ConfigError if the file is missing, invalid, or has another digest."""
        if (loaded := self._loaded.get(digest)) is not None:
            return loaded
        task = self._loading.get(digest)
        if task is None:
            task = self._loading[digest] = asyncio.create_task(asyncio.to_thread(self._read, path, digest))
        try:
            self._loaded[digest] = tokenizer = await asyncio.shield(task)
        finally:
            if task.done():
                self._loading.pop(digest, None)
        return tokenizer

    async def add(self, data: bytes, source: str, digest: str) -> None:
        """Load a file that was fetched from `source`, and store it for the next start. Raises ConfigError."""
        self._loaded[digest] = await asyncio.to_thread(_parse, data, source, digest)
        if self._cache is not None:
            await asyncio.to_thread(_store, self._cache / f"{digest}.json", data)

    def _read(self, path: str, digest: str) -> Tokenizer:
        try:
            return _read(path, digest)
        except ConfigError:
            if self._cache is None or not os.path.isfile(cached := self._cache / f"{digest}.json"):
                raise
            return _read(str(cached), digest)


def _store(path: Path, data: bytes) -> None:
    try:
        write_durably(path, data)
        for old in sorted(path.parent.glob("*.json"), key=os.path.getmtime)[:-CACHED_FILES]:
            old.unlink()
    except OSError as error:
        hint = "it is fetched again at the next start; see stateDir"
        log.warning("tokenizer.not_stored", file=str(path), why=error.strerror, hint=hint)


def _read(path: str, digest: str) -> Tokenizer:
    try:
        return _parse(Path(path).read_bytes(), path, digest)
    except OSError as error:
        raise ConfigError(f"tokenizer {path}: {error.strerror}", reason="TokenizerMissing") from None


def _parse(data: bytes, path: str, digest: str) -> Tokenizer:
    actual_digest = hashlib.sha256(data).hexdigest()
    if actual_digest != digest:
        raise ConfigError(
            f"tokenizer {path} has digest {actual_digest[:12]}…, but the endpoint expects {digest[:12]}…",
            reason="TokenizerMismatch",
        )
    try:
        tokenizer = Tokenizer.from_str(data.decode())
    except Exception as error:  # the library raises bare Exception for a malformed file
        raise ConfigError(f"tokenizer {path}: {error}", reason="TokenizerInvalid") from None
    # Left over from training in many files. SGLang applies neither, and either would change the prompt.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
