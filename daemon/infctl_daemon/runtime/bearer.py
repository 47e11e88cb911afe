"""Reads bearer tokens, and compares them in constant time."""

import hashlib
import hmac
from collections.abc import Mapping


def bearer(headers: Mapping[str, str]) -> str:
    """Return the token of an `Authorization: Bearer` header, or ""."""
    kind, _, token = headers.get("authorization", "").partition(" ")
    return token.strip() if kind.lower() == "bearer" else ""


def matches_digest(token: str, digest: str) -> bool:
    """Check that `token` has this SHA-256. Comparing digests leaks neither length nor content through timing."""
    return hmac.compare_digest(hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest(), digest)
