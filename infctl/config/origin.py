"""Validates the web origins in `corsOrigins`."""

import re

_ORIGIN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?")
_DEFAULT_PORT = re.compile(r"^(http://.*):80$|^(https://.*):443$")


def origin(text: str) -> str:
    """Return the origin as a browser sends it. Raises ValueError."""
    normalised = text.strip().lower().removesuffix("/")
    if not _ORIGIN.fullmatch(normalised):
        raise ValueError(f"expected an origin such as https://app.example.com, or *, not {text!r}")
    return _DEFAULT_PORT.sub(r"\1\2", normalised)
