"""Translates OpenSSL errors into a stable reason, a message and a hint.

A verification error concerns the peer's certificate; an alert means that the peer rejected ours.
"""

from dataclasses import dataclass

EXPIRED = "CertificateExpired"
UNKNOWN_CA = "CertificateUnknownCa"
ANOTHER_NAME = "CertificateForAnotherName"
PURPOSE = "CertificatePurpose"
NO_TLS = "NoTls"
REFUSED = "CertificateRefused"


@dataclass(frozen=True, slots=True)
class TlsFailure:
    reason: str
    message: str
    hint: str


# (lower-case patterns, reason, message, hint); the first match wins, and {} is the peer
_KINDS = (
    (
        ("certificate has expired",),
        EXPIRED,
        "the certificate of {} has expired",
        "renew the certificate, and check this machine's clock",
    ),
    (
        ("certificate is not yet valid",),
        EXPIRED,
        "the certificate of {} is not valid yet",
        "check this machine's clock",
    ),
    (
        ("unable to get local issuer", "self-signed certificate", "self signed certificate", "unable to verify"),
        UNKNOWN_CA,
        "the certificate of {} is signed by an untrusted CA",
        "configure the CA file that signed it; see docs/operate/security.md",
    ),
    (
        ("certificate is not valid for", "hostname mismatch", "ip address mismatch"),
        ANOTHER_NAME,
        "the certificate of {} is for another name or address",
        "its subjectAltName must contain the name or address used to connect",
    ),
    (
        ("certificate purpose",),
        PURPOSE,
        "the certificate of {} does not allow this use",
        "its extendedKeyUsage must allow serverAuth, and clientAuth if it is used as a client certificate",
    ),
    (
        ("wrong_version_number", "wrong version number", "record layer failure"),
        NO_TLS,
        "{} does not use TLS",
        "give it a certificate, or connect with http://",
    ),
    (
        ("alert",),
        REFUSED,
        "{} closed the connection: our certificate is missing or was rejected",
        "the certificate must be valid, allow clientAuth and be signed by a CA that the peer trusts",
    ),
)


def explain(text: str, peer: str) -> TlsFailure | None:
    """Explain an error text, or return None if it is not about TLS. `peer` names the peer, as in "the engine"."""
    lowered = text.lower()
    if "ssl" not in lowered and "tls" not in lowered and "certificate" not in lowered:
        return None
    for patterns, reason, message, hint in _KINDS:
        if any(pattern in lowered for pattern in patterns):
            return TlsFailure(reason, message.format(peer), hint)
    return None
