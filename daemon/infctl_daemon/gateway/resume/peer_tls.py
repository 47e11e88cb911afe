"""Mutual TLS between gateways.

A peer's certificate needs both the right CA and the name reserved for gateways. A gateway with `peerTls` never contacts
a peer over plain HTTP.
"""

from typing import Any

import aiohttp
from aiohttp import web

from infctl.config.security.tls_check import try_files
from infctl.domain.errors import ConfigError
from infctl.domain.tls_failure import TlsFailure, explain
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.client_tls import ClientTls, is_refusal
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.server_tls import ServerTls

MAX_LOGGED = 256


def try_peer_files(files: TlsFiles | None) -> None:
    """Raise ConfigError for a certificate that other gateways would reject."""
    if files is not None:
        try_files(files, files.server_name, "peerTls", mutual=True)


class PeerTls:
    """`files.server_name` is the name that all gateways share. Without `files`, peers use plain HTTP."""

    def __init__(self, files: TlsFiles | None, log: Logger) -> None:
        """Raises ConfigError.

        A certificate that peers will reject is only logged, since clients can still be served.
        """
        self._log = log
        self._files = files
        self._logged: set[tuple[str, str]] = set()
        self.name = files.server_name if files else ""
        self.server = ServerTls(files, log, "the peer port") if files else None
        self.client = ClientTls(files, log, "other gateways") if files else None
        self._check_own_certificate()

    def has_gateway_certificate(self, request: web.Request) -> bool:
        """Return whether the request has a gateway's certificate; always True without TLS."""
        if self.server is None:
            return True
        certificate = request.get_extra_info("peercert") or {}
        return ("DNS", self.name) in certificate.get("subjectAltName", ())

    def make_request_args(self, peer: str) -> dict[str, Any]:
        """Return the TLS arguments for a request to `peer`. Raises aiohttp.ClientConnectionError on a TLS mismatch."""
        encrypted = peer.startswith("https://")
        if self.client is None:
            if encrypted:
                raise self._report_mismatch(peer, "it uses TLS, but this gateway has no certificate")
            return {}
        if not encrypted:
            raise self._report_mismatch(peer, "it uses plain HTTP, but this gateway requires TLS")
        return {"ssl": self.client.context, "server_hostname": self.name}

    def log_failure(self, peer: str, error: Exception) -> None:
        """Log a failure to reach a peer once, if certificates are the cause."""
        if (failure := explain(str(error), "the other gateway")) is not None:
            self._log_once(peer, failure)
        elif is_refusal(error):
            self._check_own_certificate()  # a peer that rejects our certificate just closes the connection

    def log_refusal(self, peer: str) -> None:
        """Log that the peer does not accept us as a gateway."""
        message = "the other gateway does not accept our certificate as a gateway's"
        self._log_once(peer, TlsFailure("NoGateway", message, f"our certificate must have the DNS name {self.name}"))

    def _check_own_certificate(self) -> None:
        try:
            try_peer_files(self._files)
        except ConfigError as error:
            self._log_once("", TlsFailure(error.reason, error.message, error.hint))

    def _report_mismatch(self, peer: str, why: str) -> aiohttp.ClientConnectionError:
        self._log_once(peer, TlsFailure("PeerTlsDiffers", why, "set peerTls on all gateways or on none"))
        return aiohttp.ClientConnectionError(why)

    def _log_once(self, peer: str, failure: TlsFailure) -> None:
        if (peer, failure.reason) in self._logged:
            return
        if len(self._logged) >= MAX_LOGGED:
            self._logged.clear()
        self._logged.add((peer, failure.reason))
        event = "peer.cannot_be_asked" if peer else "peer.certificate_unfit"
        self._log.error(event, peer=peer, why=failure.message, reason=failure.reason, hint=failure.hint)
