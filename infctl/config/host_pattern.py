"""Validates `mediaUrlHosts` entries, without pydantic, which a gateway started from flags never loads."""

from __future__ import annotations

import re

_PATTERN = re.compile(r"\*|((\*\.)?[\w-]+(\.[\w-]+)*|\[[0-9a-f:.]+\])(:\d{1,5})?", re.ASCII)


def host_pattern(text: str) -> str:
    """Return the entry in lower case. Raises ValueError."""
    if not _PATTERN.fullmatch(text.lower()):
        raise ValueError(f"expected host, host:port, *.domain or *, not {text!r}")
    return text.lower()
