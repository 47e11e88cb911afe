"""The API key with which commands send requests to a gateway."""

import os

from infctl.domain.errors import UsageError


def read_api_key() -> str:
    """Return "" if none is set."""
    key = os.environ.get("INFCTL_API_KEY", "").strip()
    if not (key.isascii() and key.isprintable()):  # the HTTP client's error would quote it
        raise UsageError("INFCTL_API_KEY has a character that no key has", hint="set it to one key, on one line")
    return key
