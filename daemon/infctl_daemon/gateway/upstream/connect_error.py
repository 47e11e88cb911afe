"""Tells whether a failure to connect is the engine's or the gateway's own."""

import errno
import os
import socket

import aiohttp

from infctl.domain.request.events import Break
from infctl.domain.tls_failure import UNKNOWN_CA, explain

_CHECK_MEMORY = "check its memory limit and net.ipv4.tcp_mem"
_CHECK_PORTS = "check its host's addresses and net.ipv4.ip_local_port_range"
_CHECK_NETWORK = "check its host's interfaces, routes and firewall"
_OWN_ERRORS = {
    errno.EMFILE: (Break.NO_RESOURCES, "raise its limit of open files (LimitNOFILE)"),
    errno.ENFILE: (Break.NO_RESOURCES, "raise fs.file-max on its host"),
    errno.ENOBUFS: (Break.NO_RESOURCES, _CHECK_MEMORY),
    errno.ENOMEM: (Break.NO_RESOURCES, _CHECK_MEMORY),
    # Linux runs out of local ports for each destination separately.
    errno.EADDRNOTAVAIL: (Break.UNREACHABLE, _CHECK_PORTS),
    errno.EADDRINUSE: (Break.UNREACHABLE, _CHECK_PORTS),
    errno.ENETDOWN: (Break.UNREACHABLE, _CHECK_NETWORK),
    errno.ENETUNREACH: (Break.UNREACHABLE, _CHECK_NETWORK),
}


class OwnTrouble(Exception):
    """The gateway could not connect, which says nothing about the engine."""

    def __init__(self, kind: Break, why: str) -> None:
        super().__init__(why)
        self.kind = kind


def classify_connect_error(error: OSError) -> tuple[Break, str]:
    """Return the kind of failure and its description, which for the gateway's own trouble has a hint."""
    # first, because the errors of OpenSSL and the resolver have numbers of their own
    if tls_failure := explain(str(error), "the engine"):
        if tls_failure.reason == UNKNOWN_CA:
            return Break.UNREACHABLE, _describe(tls_failure.message, "add that CA to its engineCa")
        return Break.REFUSED, f"{tls_failure.message}: {tls_failure.hint}"
    if isinstance(error, socket.gaierror | aiohttp.ClientConnectorDNSError):
        return Break.UNREACHABLE, _describe("its name does not resolve", "check the DNS of the gateway's host")
    if error.errno in _OWN_ERRORS:
        kind, hint = _OWN_ERRORS[error.errno]
        return kind, _describe(os.strerror(error.errno).lower(), hint)
    return Break.REFUSED, error.strerror or str(error)


def raise_if_own(error: Exception) -> None:
    """Raises OwnTrouble if that is why a request with aiohttp failed."""
    if isinstance(error, aiohttp.ClientConnectorError):
        kind, why = classify_connect_error(error)
        if kind is not Break.REFUSED:
            raise OwnTrouble(kind, why) from None


def _describe(cause: str, hint: str) -> str:
    return f"the gateway cannot connect to an engine: {cause}; {hint}"
