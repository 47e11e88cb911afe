"""Tests certificates with an in-memory handshake.

An expired certificate or a wrong CA, name or usage is thus reported where it is configured, not by every peer.
"""

import ssl

from infctl.domain.errors import ConfigError
from infctl.domain.tls_failure import ANOTHER_NAME, explain
from infctl.ports.tls import TlsFiles

_MAX_ROUNDS = 10  # a handshake takes three


def try_files(files: TlsFiles, name: str, subject: str, *, mutual: bool = False) -> None:
    """Check that a client trusting `files.ca` accepts the certificate for `name`; with `mutual`, a server too.

    Raises ConfigError starting with `subject`.
    """
    assert files.cert is not None and files.ca is not None
    try:
        server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files.ca)
        client = ssl.create_default_context(cafile=files.ca)
        server.load_cert_chain(files.cert, files.key)
        if mutual:
            server.verify_mode = ssl.CERT_REQUIRED
            client.load_cert_chain(files.cert, files.key)
        _shake_hands(server, client, name)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        failure = explain(str(error), str(files.cert))
        if failure is None:
            raise ConfigError(f"{subject}: {files.cert}: {error}") from None
        message = f"{subject}: {failure.message}"
        if failure.reason == ANOTHER_NAME:
            message += f": {name} is expected"
        raise ConfigError(message, reason=failure.reason, hint=failure.hint) from None


def _shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, name: str) -> None:
    """Run the handshake. Raises ssl.SSLError from whichever side rejects it."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    unfinished = [
        client.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for _ in range(_MAX_ROUNDS):
        for side in tuple(unfinished):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            unfinished.remove(side)
        if not unfinished:
            return
    raise ssl.SSLError("the handshake did not complete")
