"""Verifies a gateway's client port by the certificate in its record.

Commands connect to the address in the record. A company's certificate names something else, and its CA may be unknown
here. Only gateways and admins can write the record, so its certificate is trusted, and expected under its own name.
"""

import socket
import ssl
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

lazy from cryptography import x509

from infctl.client.connect import ClusterTarget
from infctl.config.host_address import dialable, in_url
from infctl.store.records.gateways import GatewayRecord


class _GatewayContext(ssl.SSLContext):
    """`names` maps an address to the name that the certificate there must have."""

    names: dict[str, str]

    def wrap_socket(self, sock: socket.socket, *, server_hostname: str, **options: Any) -> ssl.SSLSocket:  # type: ignore[override]
        return super().wrap_socket(sock, server_hostname=self._find_name(server_hostname), **options)

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return super().wrap_bio(incoming, outgoing, server_side, self._find_name(server_hostname), session)

    def _find_name(self, host: str | bytes | None) -> str | None:
        address = host.decode() if isinstance(host, bytes) else host
        return self.names.get(address or "", address)


def list_certificates(records: Iterable[GatewayRecord]) -> dict[str, str]:
    """Return the certificate at each URL. A replaced process no longer answers at its URL."""
    return {
        dialable(record.url): record.certificate for record in records if record.certificate and not record.replaced_by
    }


def trust_gateways(cluster_target: ClusterTarget, records: Iterable[GatewayRecord]) -> ssl.SSLContext:
    return make_context(cluster_target.tls.ca if cluster_target.tls else None, list_certificates(records))


def make_context(ca: Path | str | None, certificates: Mapping[str, str]) -> ssl.SSLContext:
    """Trust the system's CAs, `ca` and the `certificates` of these URLs. Names and dates are always checked."""
    context = _GatewayContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trusts a certificate without its CA
    context.names = {}
    context.load_default_certs()
    if ca:
        context.load_verify_locations(ca)
    for url, certificate in certificates.items():
        address = urlsplit(url).hostname or ""
        try:
            name = choose_name(certificate, address)
            context.load_verify_locations(cadata=certificate)
        except ValueError, ssl.SSLError:  # then this gateway needs a known CA
            continue
        context.names[address] = name
    return context


def find_named_url(record: GatewayRecord) -> str:
    """Return the URL under the certificate's name, or "" if the certificate is valid for the record's own."""
    parts = urlsplit(dialable(record.url))
    try:
        name = choose_name(record.certificate, parts.hostname or "")
    except ValueError:
        return ""
    return "" if name == parts.hostname else f"https://{in_url(name)}:{parts.port}"


def choose_name(certificate: str, address: str) -> str:
    """Return a name for which the certificate is valid: `address` if possible. Raises ValueError."""
    names = list_names(certificate)
    return address if address in names or not names else names[0].replace("*", "gateway")


def list_names(certificate: str) -> list[str]:
    """Raises ValueError."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    try:
        listed = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [*listed.get_values_for_type(x509.DNSName), *map(str, listed.get_values_for_type(x509.IPAddress))]
    except x509.ExtensionNotFound:
        return [str(part.value) for part in parsed.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
