"""A TLS context that reloads its files when they change.

Invalid files change nothing: OpenSSL drops the old certificate before it checks a new key, so new files are first
validated separately. A removed CA stays trusted until a restart.
"""

import re
import ssl

from infctl.config.security.tls_files import check_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.file_stamp import file_stamp
from infctl_daemon.runtime.log import Logger

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


class ReloadingTls:
    """`context` is updated in place, so its users get renewed files from their next connection on.

    `certificate` is the one in use, as PEM and without its chain.
    """

    def __init__(self, context: ssl.SSLContext, files: TlsFiles, log: Logger, what: str) -> None:
        """`what` names the connection in messages. Raises ConfigError."""
        self.context = context
        self.certificate = ""
        self._files = files
        self._log = log
        self._what = what
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        self._stamps = self._read_stamps()
        try:
            self._load()
        except (OSError, ValueError) as error:
            raise ConfigError(f"TLS of {what}: {error}") from None

    def _load(self) -> None:
        files = self._files
        if files.cert is not None:
            self.context.load_cert_chain(files.cert, files.key)
            first = _CERTIFICATE.search(files.cert.read_text("ascii", "replace"))  # the file may hold the key too
            self.certificate = first[0] if first else ""
        if files.ca is not None:
            self.context.load_verify_locations(files.ca)

    def _read_stamps(self) -> list[tuple[int, int, int]]:
        return [file_stamp(path) for path in self._files.paths]

    def refresh(self) -> None:
        """Reload the files if they have changed."""
        stamps = self._read_stamps()
        if stamps == self._stamps or (0, 0, 0) in stamps:  # a missing file is probably being replaced
            return
        self._stamps = stamps
        try:
            check_files(self._files, "renewed", f"TLS of {self._what}")
            self._load()
        except (ConfigError, OSError, ValueError) as error:
            self._log.error("invalid new certificate; keeping the previous one", why=str(error))
