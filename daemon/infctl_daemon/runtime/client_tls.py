"""Client-side TLS: the trusted CA and the client certificate."""

import asyncio
import ssl

import aiohttp

from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.reloading_tls import ReloadingTls

POLL_INTERVAL = 1.0


class ClientTls(ReloadingTls):
    """Trusts only `files.ca`. `run` reloads the files, so that connecting never touches the disk."""

    def __init__(self, files: TlsFiles, log: Logger, what: str) -> None:
        """`what` names the peer in messages. Raises ConfigError."""
        super().__init__(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files, log, what)

    async def run(self) -> None:
        """Reload changed files until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            self.refresh()


def is_refusal(error: Exception) -> bool:
    """Check whether the server accepted the connection and closed it without a response.

    This is how a server rejects a client certificate. It appears as a reset if the request was already sent.
    """
    hung_up = isinstance(error, aiohttp.ServerDisconnectedError | aiohttp.ClientOSError)
    return hung_up and not isinstance(error, aiohttp.ClientConnectorError)
