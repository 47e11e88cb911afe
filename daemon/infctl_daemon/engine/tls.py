"""Provides TLS files to this host's engines, and the context that verifies them.

Engines get copies that are rewritten in place, because SGLang stops watching a file that is replaced (0.5.23). A
certificate that gateways would reject never reaches an engine. An expired one stops nothing: open connections continue,
and the daemon still reaches its engines.
"""

import asyncio
import os
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

from infctl.config.security.tls_check import try_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.client_tls import POLL_INTERVAL, ClientTls
from infctl_daemon.runtime.file_stamp import file_stamp
from infctl_daemon.runtime.log import Logger, error_fields

_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME, which Python does not name


def try_engine_files(files: TlsFiles | None, address: str) -> None:
    """Raise ConfigError if a client connecting to `address` would reject the certificate."""
    if files is not None:
        try_files(files, address, "engineTls")


class EngineTls:
    """`files` come from `engineTls`; the copies go into `folder`. `run` keeps them up to date."""

    def __init__(
        self, files: TlsFiles, address: str, folder: Path, log: Logger, share: Callable[[Path], None] | None = None
    ) -> None:
        """`share` lets the engines' user read a copy. Raises ConfigError."""
        self._share = share
        self._files = files
        self._address = address
        self._log = log
        self._copies = TlsFiles(folder / "ca.pem", folder / "cert.pem", folder / "key.pem")
        self._write_lock = threading.Lock()  # `run` and a starting launch may both write
        self._client = ClientTls(TlsFiles(ca=files.ca), log, "engines")
        self.context = self._client.context
        if self._copies.ca is not None and self._copies.ca.exists():
            self.context.load_verify_locations(self._copies.ca)  # adopted engines may still use the old CA
        self.context.verify_flags = ssl.VerifyFlags(self.context.verify_flags | _NO_CHECK_TIME)

    @property
    def flags(self) -> tuple[str, ...]:
        """SGLang's TLS flags."""
        ca, cert, key = map(str, self._copies.paths)
        return ("--ssl-certfile", cert, "--ssl-keyfile", key, "--ssl-ca-certs", ca, "--enable-ssl-refresh")

    def give(self) -> None:
        """Copy the configured files for the engines. Raises ConfigError if gateways would reject them."""
        with self._write_lock:
            try_engine_files(self._files, self._address)
            for source, copy in zip(self._files.paths, self._copies.paths, strict=True):
                _write_in_place(copy, source.read_bytes())
                if self._share:  # systemd closes the run directory again at each start of the daemon
                    self._share(copy)

    def make_ready(self) -> None:
        """Ensure that a new engine has a valid certificate, if only the previous one. Raises ConfigError."""
        try:
            self.give()
        except (ConfigError, OSError) as error:
            try:
                with self._write_lock:
                    try_engine_files(self._copies, self._address)
            except ConfigError:
                # not InvalidConfig, which is never retried: a renewed certificate may be on its way
                raise ConfigError(str(error), reason="InvalidCertificate") from None

    async def run(self) -> None:
        """Copy changed files until cancelled."""
        copied_stamps = None
        while True:
            stamps = [file_stamp(path) for path in self._files.paths]
            if stamps != copied_stamps:
                copied_stamps = stamps
                self._client.refresh()
                try:
                    await asyncio.to_thread(self.give)
                except ConfigError as error:
                    self._log.error("invalid engine certificate; keeping the previous one", **error_fields(error))
                except OSError as error:
                    self._log.error("cannot copy the engine certificate", why=str(error))
            await asyncio.sleep(POLL_INTERVAL)


def unverified_context() -> ssl.SSLContext:
    """Return a context without verification, for probes that send no secrets."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _write_in_place(path: Path, data: bytes) -> None:
    """Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.pread(fd, len(data) + 1, 0) != data:
            os.pwrite(fd, data, 0)
            os.ftruncate(fd, len(data))
    finally:
        os.close(fd)
