"""TLS of this host's engines: the files that they read, and how their daemon knows them.

Kept true: engines get copies, which are rewritten in place: SGLang watches files and loses one that another takes the
place of (0.5.23). A certificate that gateways would refuse reaches no engine, and replaces none that is good. One whose
time runs out ends nothing: open connections go on, and the daemon still hears its engines.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import threading
from pathlib import Path

from infctl.config.tls_trial import try_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.client_tls import LOOK_EVERY, ClientTls
from infctl_daemon.runtime.file_mark import file_mark
from infctl_daemon.runtime.log import Logger, told

_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME, which Python does not name


def try_engine_files(files: TlsFiles | None, address: str) -> None:
    """Raises ConfigError for a certificate that whoever asks at `address` would refuse."""
    if files is not None:
        try_files(files, address, "engineTls")


class EngineTls:
    """`files` are those of `engineTls`: certificate, key and the CA of both; `folder` is for the copies. `run` it."""

    def __init__(self, files: TlsFiles, address: str, folder: Path, log: Logger) -> None:
        """Raises ConfigError."""
        self._files = files
        self._address = address
        self._log = log
        self._given = TlsFiles(folder / "ca.pem", folder / "cert.pem", folder / "key.pem")
        self._writes = threading.Lock()  # `run` gives beside an engine that starts
        self._client = ClientTls(TlsFiles(ca=files.ca), log, "our engines")
        self.context = self._client.context
        if self._given.ca is not None and self._given.ca.exists():
            self.context.load_verify_locations(self._given.ca)  # engines of an earlier life may still show its work
        self.context.verify_flags = ssl.VerifyFlags(self.context.verify_flags | _NO_CHECK_TIME)

    @property
    def flags(self) -> tuple[str, ...]:
        """SGLang's."""
        ca, cert, key = map(str, self._given.paths)
        return ("--ssl-certfile", cert, "--ssl-keyfile", key, "--ssl-ca-certs", ca, "--enable-ssl-refresh")

    def give(self) -> None:
        """Let engines have what is configured now. Raises ConfigError when gateways would refuse it."""
        with self._writes:
            try_engine_files(self._files, self._address)
            for ours, theirs in zip(self._files.paths, self._given.paths, strict=True):
                _write_in_place(theirs, ours.read_bytes())

    def make_ready(self) -> None:
        """For an engine that is to start, with the last good certificate at least. Raises ConfigError."""
        try:
            self.give()
        except (ConfigError, OSError) as error:
            try:
                with self._writes:
                    try_engine_files(self._given, self._address)
            except ConfigError:
                # not InvalidConfig, which is never retried: a renewed certificate may be on its way
                raise ConfigError(str(error), reason="InvalidCertificate") from None

    async def run(self) -> None:
        """Until it is cancelled."""
        marks = None
        while True:
            now = [file_mark(path) for path in self._files.paths]
            if now != marks:
                marks = now
                self._client.refresh()
                try:
                    await asyncio.to_thread(self.give)
                except ConfigError as error:
                    self._log.error("the certificate for engines cannot be used: the last one counts on", **told(error))
                except OSError as error:
                    self._log.error("the certificate for engines cannot be handed on", why=str(error))
            await asyncio.sleep(LOOK_EVERY)


def anybody() -> ssl.SSLContext:
    """For questions that tell nothing: whoever answers is believed to be there."""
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
