"""Server-side TLS: the listener's certificate and the CA of its clients."""

import ssl

from aiohttp import web

from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.reloading_tls import ReloadingTls


class ServerTls(ReloadingTls):
    """`files.ca` verifies client certificates. With `optional`, clients without one are accepted too."""

    def __init__(self, files: TlsFiles, log: Logger, what: str, *, optional: bool = False) -> None:
        """`what` names the listener in messages. Raises ConfigError."""
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        if files.ca is not None:
            context.verify_mode = ssl.CERT_OPTIONAL if optional else ssl.CERT_REQUIRED
        super().__init__(context, files, log, what)


def common_name(request: web.BaseRequest) -> str:
    """Return the CN of the client certificate, which the TLS handshake has verified, or ""."""
    cert = request.get_extra_info("peercert") or {}
    return next((str(value) for part in cert.get("subject", ()) for name, value in part if name == "commonName"), "")
