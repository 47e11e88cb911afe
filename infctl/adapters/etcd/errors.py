"""Classifies etcd errors by gRPC status code and text.

`LeaseLost`, `Compacted` and `StoreFull` need both to match: 3.4 servers send UNKNOWN where newer ones have a code, and
RESOURCE_EXHAUSTED has two meanings. Anything unrecognised is `StoreUnavailable`, since nothing may be fenced on a guess
(R5).
"""

from infctl.domain.errors import Compacted, LeaseLost, StoreDenied, StoreError, StoreFull, StoreUnavailable

# Refusals of the request itself: the same request will be refused again, so they must not look like an outage.
_REFUSED = (
    ("INVALID_ARGUMENT", "too many operations"),
    ("INVALID_ARGUMENT", "request is too large"),
    ("INVALID_ARGUMENT", "duplicate key"),
    ("INVALID_ARGUMENT", "key is not provided"),
    ("INVALID_ARGUMENT", "key not found"),
    ("INVALID_ARGUMENT", "value is provided"),
    ("INVALID_ARGUMENT", "lease is provided"),
    ("RESOURCE_EXHAUSTED", "message larger than max"),
    ("OUT_OF_RANGE", "too large lease ttl"),
)

REPLACED = "StoreReplaced"
_RESTORED_HINT = "it was restored or wiped: see infctl doctor; a command must be restarted"
EXPIRED = "StoreCertificateExpired"
CLIENT_REFUSED = "StoreClientCertificateRefused"
UNKNOWN_CA = "StoreUnknownCa"
HOST_MISMATCH = "StoreHostMismatch"
TLS_FAILED = "StoreTlsFailed"
TLS_REASONS = frozenset((EXPIRED, CLIENT_REFUSED, UNKNOWN_CA, HOST_MISMATCH, TLS_FAILED))

# not an outage of one member: the whole store is behind this revision
FUTURE_REVISION = "required revision is a future revision"

# gRPC never handed the request to a connection: the only failure after which a write may be sent again.
_NOT_SENT = ("failed to connect to all addresses", "connection refused", "name resolution", "dns resolution")


def invalid_request(text: str) -> StoreError:
    """Build the error for a request that the store will always reject: a bug in the caller."""
    return StoreError(f"the store refused the request: {text}", reason="InvalidRequest", hint="this is a bug")


def replaced(known_revision: int, revision: int | None = None) -> StoreUnavailable:
    """Build the error for a store whose revision went backwards."""
    to = "" if revision is None else f" to {revision}"
    return StoreUnavailable(
        f"etcd's revision fell below {known_revision}{to}",
        reason=REPLACED,
        hint=_RESTORED_HINT,
    )


def another_history(key: str, revision: int) -> StoreUnavailable:
    """Build the error for a revision whose content differs from what we saw."""
    return StoreUnavailable(
        f"etcd's history has changed: {key} was not modified at revision {revision}, as seen before",
        reason=REPLACED,
        hint=_RESTORED_HINT,
    )


def lost_writes(key: str) -> StoreUnavailable:
    return StoreUnavailable(f"etcd has lost revisions of {key}", reason=REPLACED, hint=_RESTORED_HINT)


def another_cluster(expected_id: int, actual_id: int, target: str) -> StoreUnavailable:
    return StoreUnavailable(
        f"{target} serves cluster {actual_id:x}, not {expected_id:x}",
        reason=REPLACED,
        hint="another database is at this address; check it, then restart",
    )


# (lower-case gRPC patterns, reason, message, hint); the first match wins
_TLS_FAILURES = (
    (
        ("certificate has expired",),
        EXPIRED,
        "the certificate of the etcd server has expired",
        "renew the server's certificate, and check this machine's clock",
    ),
    (
        ("certificate is not yet valid",),
        EXPIRED,
        "the certificate of the etcd server is not valid yet",
        "check this machine's clock",
    ),
    (
        ("unable to get local issuer", "self-signed certificate", "self signed certificate", "unable to verify"),
        UNKNOWN_CA,
        "the certificate of the etcd server is signed by an untrusted CA",
        "configure the CA file of this etcd cluster",
    ),
    (
        ("hostname verification check failed",),
        HOST_MISMATCH,
        "the certificate of the etcd server is for another host name",
        "use a name or address that is in its subjectAltName, or set the server name",
    ),
    (
        # 3.4 servers close the connection after the handshake: gRPC then finds an alert where it expects data
        ("alert_bad_certificate", "alert_certificate", "alert_unknown_ca", "alert_handshake_failure", "unwrap failed"),
        CLIENT_REFUSED,
        "the etcd server rejects our client certificate",
        "it must be valid, allow client use and be signed by the CA that etcd trusts (--trusted-ca-file)",
    ),
    (
        ("wrong_version_number", "http_request", "handshake read failed"),
        TLS_FAILED,
        "the server at this address does not seem to use TLS",
        "connect with http://, or make etcd listen on https://",
    ),
    (
        ("handshake", "certificate", "custom verification"),
        TLS_FAILED,
        "TLS with etcd failed",
        "check CA, certificate, key and host name",
    ),
)


def _classify_tls(text: str) -> StoreUnavailable | None:
    lower_text = text.lower().replace("tcp handshaker", "")  # that is a host that does not answer
    for patterns, reason, message, hint in _TLS_FAILURES:
        if any(pattern in lower_text for pattern in patterns):
            return StoreUnavailable(f"{message} ({text})", reason=reason, hint=hint)
    return None


def classify(code: str, text: str) -> StoreError:
    """Return the error for a failed call; `code` is the name of the gRPC status."""
    lower_text = text.lower()
    if code == "NOT_FOUND" and "requested lease not found" in lower_text:
        return LeaseLost("the lease no longer exists")
    if code == "OUT_OF_RANGE" and "has been compacted" in lower_text:
        return Compacted("the revision was compacted away")
    if code == "RESOURCE_EXHAUSTED" and "space exceeded" in lower_text:
        return StoreFull("etcd refuses writes: its database is full")
    if any(code == refusal_code and part in lower_text for refusal_code, part in _REFUSED):
        return invalid_request(text)
    if code == "INVALID_ARGUMENT" and "authentication failed" in lower_text:
        return StoreDenied("etcd rejected the user name or password", hint="check the context's user and password_file")
    if code in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
        return StoreDenied(f"etcd denied access: {text}")
    if code == "UNAVAILABLE" and (failure := _classify_tls(text)) is not None:
        return failure
    hint = None
    if "failed to connect" in lower_text and "socket closed" in lower_text:
        hint = "the server closes the connection immediately; does this etcd require TLS (https://)?"
    return StoreUnavailable(f"etcd gave no definite answer ({code}: {text})", hint=hint)


def ended_watch(cancel_reason: str) -> StoreError:
    """Classify a watch cancelled by the server; `cancel_reason` is a Go error that includes its code."""
    denied = "permission denied" in cancel_reason.lower()
    return classify("PERMISSION_DENIED" if denied else "UNAVAILABLE", f"etcd ended the watch: {cancel_reason}")


def stands_still(text: str) -> bool:
    """Check whether the server accepted the connection but has not responded yet, as on a busy machine."""
    return "before receiving settings frame" in text.lower()


def certainly_not_sent(code: str, text: str) -> bool:
    """Check that no member can have received the request."""
    lower_text = text.lower()
    return code == "UNAVAILABLE" and any(part in lower_text for part in _NOT_SENT)
