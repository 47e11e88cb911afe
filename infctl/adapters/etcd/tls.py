"""Loads etcd TLS credentials, and diagnoses a rejected client certificate.

The server says only "bad certificate", whether ours is expired, untrusted or missing, so its dates are checked here.
"""

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc

from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles

_SEQUENCE = 0x30
_EXPLICIT_0 = 0xA0
_INTEGER = 0x02
_UTC_TIME = 0x17
_GENERALIZED_TIME = 0x18


def credentials(files: TlsFiles) -> Any:
    """Read the files for a new channel, which picks up renewals. Raises ConfigError."""
    try:
        ca, key, cert = (path.read_bytes() if path else None for path in (files.ca, files.key, files.cert))
    except OSError as error:
        raise ConfigError(f"cannot read a TLS file for etcd: {error}") from error
    return grpc.ssl_channel_credentials(ca, key, cert)


def stamp(files: TlsFiles) -> tuple[tuple[int, int, int], ...]:
    """Return a fingerprint that changes when a file is written or replaced; missing files count as zeros."""
    return tuple(_stamp_file(path) for path in files.paths)


def own_fault(files: TlsFiles, now: datetime) -> str:
    """Return a locally detectable problem with our certificate, or ""."""
    if files.cert is None:
        return "no client certificate is configured, but the server requires one"
    try:
        not_before, not_after = validity(files.cert.read_text())
    except OSError, ValueError:
        return ""
    if now >= not_after:
        return f"our certificate {files.cert} expired at {not_after:%Y-%m-%d %H:%M} UTC"
    if now < not_before:
        return f"our certificate {files.cert} is not valid before {not_before:%Y-%m-%d %H:%M} UTC"
    return ""


def validity(pem: str) -> tuple[datetime, datetime]:
    """Return the validity period of the first certificate. Raises ValueError."""
    begin = pem.find("-----BEGIN CERTIFICATE")
    end = pem.find("-----END CERTIFICATE-----")
    der = ssl.PEM_cert_to_DER_cert(pem[begin : end + 25].strip() if begin >= 0 else pem)
    certificate = _find_value(der, 0, _SEQUENCE)
    offset, _ = _find_value(der, certificate[0], _SEQUENCE)  # TBSCertificate
    if der[offset] == _EXPLICIT_0:
        offset = _find_value(der, offset, _EXPLICIT_0)[1]
    for kind in (_INTEGER, _SEQUENCE, _SEQUENCE):  # serial, signature algorithm, issuer
        offset = _find_value(der, offset, kind)[1]
    offset, _ = _find_value(der, offset, _SEQUENCE)
    not_before, offset = _read_time(der, offset)
    return not_before, _read_time(der, offset)[0]


def _stamp_file(path: Path) -> tuple[int, int, int]:
    try:
        stat = path.stat()
    except OSError:
        return 0, 0, 0
    return stat.st_mtime_ns, stat.st_size, stat.st_ino


def _find_value(der: bytes, offset: int, kind: int) -> tuple[int, int]:
    """Return the start and end of the value of the DER element at `offset`."""
    try:
        if der[offset] != kind:
            raise ValueError(f"not a certificate: {der[offset]:#x} instead of {kind:#x}")
        length = der[offset + 1]
        start = offset + 2
        if length & 0x80:
            size = length & 0x7F
            length = int.from_bytes(der[start : start + size], "big")
            start = start + size
        return start, start + length
    except IndexError:
        raise ValueError("truncated certificate") from None


def _read_time(der: bytes, offset: int) -> tuple[datetime, int]:
    kind = der[offset] if offset < len(der) else 0
    start, end = _find_value(der, offset, kind if kind in (_UTC_TIME, _GENERALIZED_TIME) else _UTC_TIME)
    text = der[start:end].decode("ascii")
    if kind == _UTC_TIME:  # a two-digit year from 50 up is in the 1900s (RFC 5280)
        text = ("19" if text[:2] >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC), end
