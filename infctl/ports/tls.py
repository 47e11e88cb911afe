"""The files and the expected server name of a TLS connection."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files for mutual TLS. etcd uses the certificate's CN as the user, so no token is needed.

    Without `ca` the system's CAs are trusted. `server_name` is verified instead of the server's address.
    """

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    server_name: str = ""

    @property
    def paths(self) -> tuple[Path, ...]:
        """The configured files."""
        return tuple(path for path in (self.ca, self.cert, self.key) if path is not None)
