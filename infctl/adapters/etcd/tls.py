"""Loads etcd TLS credentials, and diagnoses a rejected client certificate.

The server says only "bad certificate", whether ours is expired, untrusted or missing, so its dates are checked here.
"""

from __future__ import annotations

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
        ca, key, cert = (p.read_bytes() if p else None for p in (files.ca, files.key, files.cert))
    except OSError as error:
        raise ConfigError(f"cannot read a TLS file for etcd: {error}") from error
    return grpc.ssl_channel_credentials(ca, key, cert)


def stamp(files: TlsFiles) -> tuple[tuple[int, int, int], ...]:
    """Return a fingerprint that changes when a file is written or replaced; missing files count as zeros."""
    return tuple(_stamp(path) for path in files.paths)


def own_fault(files: TlsFiles, now: datetime) -> str:
    """Return a locally detectable problem with our certificate, or ""."""
    if files.cert is None:
        return "no client certificate is configured, but the server requires one"
    try:
        begins, ends = validity(files.cert.read_text())
    except (OSError, ValueError):
        return ""
    if now >= ends:
        return f"our certificate {files.cert} expired at {ends:%Y-%m-%d %H:%M} UTC"
    if now < begins:
        return f"our certificate {files.cert} is not valid before {begins:%Y-%m-%d %H:%M} UTC"
    return ""


def validity(pem: str) -> tuple[datetime, datetime]:
    """Return the validity period of the first certificate. Raises ValueError."""
    begin = pem.find("-----BEGIN CERTIFICATE")
    end = pem.find("-----END CERTIFICATE-----")
    der = ssl.PEM_cert_to_DER_cert(pem[begin : end + 25].strip() if begin >= 0 else pem)
    certificate = _value(der, 0, _SEQUENCE)
    at, _ = _value(der, certificate[0], _SEQUENCE)  # TBSCertificate
    if der[at] == _EXPLICIT_0:
        at = _value(der, at, _EXPLICIT_0)[1]
    for kind in (_INTEGER, _SEQUENCE, _SEQUENCE):  # serial, signature algorithm, issuer
        at = _value(der, at, kind)[1]
    at, _ = _value(der, at, _SEQUENCE)
    begins, at = _time(der, at)
    return begins, _time(der, at)[0]


def _stamp(path: Path) -> tuple[int, int, int]:
    try:
        found = path.stat()
    except OSError:
        return 0, 0, 0
    return found.st_mtime_ns, found.st_size, found.st_ino


def _value(der: bytes, at: int, kind: int) -> tuple[int, int]:
    """Return the start and end of the value of the DER element at `at`."""
    try:
        if der[at] != kind:
            raise ValueError(f"not a certificate: {der[at]:#x} instead of {kind:#x}")
        length = der[at + 1]
        begins = at + 2
        if length & 0x80:
            size = length & 0x7F
            length = int.from_bytes(der[begins : begins + size], "big")
            begins = begins + size
        return begins, begins + length
    except IndexError:
        raise ValueError("truncated certificate") from None


def _time(der: bytes, at: int) -> tuple[datetime, int]:
    kind = der[at] if at < len(der) else 0
    begins, ends = _value(der, at, kind if kind in (_UTC_TIME, _GENERALIZED_TIME) else _UTC_TIME)
    text = der[begins:ends].decode("ascii")
    if kind == _UTC_TIME:  # a two-digit year from 50 up is in the 1900s (RFC 5280)
        text = ("19" if text[:2] >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC), ends
