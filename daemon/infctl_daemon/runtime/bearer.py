"""Bearer-token authentication for read-only listeners, compared in constant time.

The token file is reloaded when it changes. An invalid file is logged once, and the previous tokens stay in effect.
"""

import hashlib
import hmac
import re
from collections.abc import Mapping
from pathlib import Path

from infctl.config.security.read_api import read_tokens
from infctl.domain.errors import ConfigError
from infctl_daemon.runtime.file_stamp import file_stamp
from infctl_daemon.runtime.log import Logger, error_fields


def bearer(headers: Mapping[str, str]) -> str:
    """Return the token of an `Authorization: Bearer` header, or ""."""
    kind, _, token = headers.get("authorization", "").partition(" ")
    return token.strip() if kind.lower() == "bearer" else ""


def matches_digest(token: str, digest: str) -> bool:
    """Check that `token` has this SHA-256. Comparing digests leaks neither length nor content through timing."""
    return hmac.compare_digest(hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest(), digest)


class BearerTokens:
    """The tokens of one listener. Without a file (loopback, or client certificates), every request is allowed."""

    def __init__(self, path: Path | None, log: Logger) -> None:
        """Raises ConfigError."""
        self._path = path
        self._log = log
        self._stamp = file_stamp(self._path)
        self._digests = _read_digests(path) if path else {}

    def refusal(self, headers: Mapping[str, str]) -> str:
        """Return why the request is rejected, or ""."""
        if self._path is None:
            return ""
        if (stamp := file_stamp(self._path)) != self._stamp:
            self._stamp = stamp
            try:
                self._digests = _read_digests(self._path)
            except ConfigError as error:
                self._log.error("invalid token file; keeping the previous tokens", **error_fields(error))
        token = bearer(headers)
        if not token:
            return "this API requires a token: send Authorization: Bearer TOKEN"
        return "" if self._look_up(token) is not None else "invalid token"

    def is_viewer(self, headers: Mapping[str, str]) -> bool:
        """Check whether the caller has the viewer role, which may not read prompts or output."""
        return self._path is not None and self._look_up(bearer(headers)) is not False

    def is_operator(self, headers: Mapping[str, str]) -> bool:
        """Check whether the caller has a token with more than the viewer role. A certificate proves no role."""
        return self._look_up(bearer(headers)) is False

    def _look_up(self, token: str) -> bool | None:
        """Return whether this is a viewer token, or None if it is unknown."""
        matches = [viewer for digest, viewer in self._digests.items() if matches_digest(token, digest)]
        return matches[0] if matches else None


def _read_digests(path: Path) -> dict[str, bool]:
    return {_digest_of(token): viewer for token, viewer in read_tokens(path).items()}


def _digest_of(entry: bytes) -> str:
    """A file may hold a token's digest in its place."""
    match = re.fullmatch(rb"sha256:([0-9a-f]{64})", entry)
    return match[1].decode() if match else hashlib.sha256(entry).hexdigest()
